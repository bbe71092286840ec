/* ACL checks for keys and channels that a command does not declare. See acl.h. */
#include "access/acl.h"

#include <errno.h>
#include <stdio.h>

#include "core/context.h"
#include "core/reply.h"
#include "core/text.h"

enum { READ_WRITE = REDISMODULE_CMD_KEY_ACCESS | REDISMODULE_CMD_KEY_UPDATE };

/* Older servers crash in GetCurrentUserName if the context has no user. A connected client always has one. For
 * scripts and other modules, find out by running a command as the current user. */
static bool has_user(RedisModuleCtx *ctx) {
    RedisModuleString *name = RedisModule_GetClientUserNameById(ctx, RedisModule_GetClientId(ctx));
    if (name != NULL) {
        RedisModule_FreeString(NULL, name);
        return true;
    }
    errno = 0;
    RedisModuleCallReply *reply = RedisModule_Call(ctx, "PING", "!C");
    bool found = reply != NULL || errno != ENOTSUP;
    if (reply != NULL) RedisModule_FreeCallReply(reply);
    return found;
}

/* Fallback for servers without prefix checks: test a key that only a queue-wide pattern matches. */
static bool can_use_wildcard_key(struct emq_cmd *cmd, RedisModuleUser *user) {
    struct emq_span parts[] = {cmd->base, emq_literal("*")};
    return RedisModule_ACLCheckKeyPermissions(user, emq_join(cmd, parts, 2, "", 0), READ_WRITE) == REDISMODULE_OK;
}

static bool can_use_queue(struct emq_cmd *cmd, RedisModuleString *name) {
    RedisModuleUser *user = RedisModule_GetModuleUserFromUserName(name);
    if (user == NULL) return false;
    bool allowed = ValkeyModule_ACLCheckKeyPrefixPermissions != NULL
                       ? ValkeyModule_ACLCheckKeyPrefixPermissions(user, cmd->base.ptr, cmd->base.len, READ_WRITE) ==
                             REDISMODULE_OK
                       : can_use_wildcard_key(cmd, user);
    RedisModule_FreeModuleUser(user);
    return allowed;
}

/* On NOPERM, the Python client falls back to the Lua script. */
static void reply_noperm(struct emq_cmd *cmd, const char *detail) {
    char text[160];
    snprintf(text, sizeof text, "NOPERM this user has no permissions to run %s%s", cmd->spec->command, detail);
    emq_reply_error_text(cmd, text);
}

bool emq_check_queue_access(struct emq_cmd *cmd) {
    bool null_safe = ValkeyModule_ACLCheckKeyPrefixPermissions != NULL; /* see has_user */
    RedisModuleString *name = null_safe || has_user(cmd->ctx) ? RedisModule_GetCurrentUserName(cmd->ctx) : NULL;
    if (name == NULL) return true;
    bool allowed = can_use_queue(cmd, name);
    RedisModule_FreeString(NULL, name);
    if (allowed) return true;
    reply_noperm(cmd, ", which requires access to all keys of the queue");
    return false;
}

/* The user needs permission for the channel, but not for the PUBLISH command. */
bool emq_can_publish(struct emq_cmd *cmd, RedisModuleString *channel) {
    bool null_safe = ValkeyModule_ACLCheckKeyPrefixPermissions != NULL; /* see has_user */
    RedisModuleString *name = null_safe || has_user(cmd->ctx) ? RedisModule_GetCurrentUserName(cmd->ctx) : NULL;
    if (name == NULL) return true;
    RedisModuleUser *user = RedisModule_GetModuleUserFromUserName(name);
    bool allowed = user != NULL && RedisModule_ACLCheckChannelPermissions(
                                       user, channel, REDISMODULE_CMD_CHANNEL_PUBLISH) == REDISMODULE_OK;
    if (user != NULL) RedisModule_FreeModuleUser(user);
    RedisModule_FreeString(NULL, name);
    return allowed;
}
