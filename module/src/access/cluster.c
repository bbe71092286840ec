/* Detects slot migration in a cluster. See cluster.h. */
#include "access/cluster.h"

#include "core/reply.h"

bool emq_in_cluster;

bool emq_check_slot_stable(struct emq_cmd *cmd) {
    /* Probe the base with and without its colon; both have the hash tag. For "!", see emq_sismember. */
    struct emq_span base = cmd->base;
    RedisModuleCallReply *reply =
        RedisModule_Call(cmd->ctx, "EXISTS", "!bb", base.ptr, base.len, base.ptr, base.len - 1);
    if (reply == NULL) {
        emq_reply_error_text(cmd, "TRYAGAIN the queue's slot is migrating or is on another node; no changes were made");
        return false;
    }
    RedisModule_FreeCallReply(reply);
    return true;
}
