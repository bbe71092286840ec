/* Whether all of a queue is on this node of a cluster.
 *
 * While a slot migrates its keys move one by one. The server looks at those that a command declares; of any other the key
 * API says that it is absent, and a job whose row has moved would be dropped as a ghost. The API does not tell the state of
 * a slot. But the server refuses a call that names absent keys of a slot on its way: the source for one, the target for two
 * or more. So two keys are asked for that no queue has. */
#include "commands.h"

bool emq_in_cluster;

bool emq_is_slot_at_rest(struct emq_cmd *cmd) {
    /* Both have the hash tag: the base, and the base without its colon. Replicated as in emq_is_member. */
    struct emq_text base = cmd->base;
    RedisModuleCallReply *reply = RedisModule_Call(cmd->ctx, "EXISTS", "!bb", base.at, base.len, base.at, base.len - 1);
    if (reply == NULL) {
        emq_reply_error(cmd, "TRYAGAIN the slot of the queue is being moved, or is not served here; nothing is changed");
        return false;
    }
    RedisModule_FreeCallReply(reply);
    return true;
}
