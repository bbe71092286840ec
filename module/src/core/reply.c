/* Replies, and checks that reply on failure. See reply.h. */
#include "core/reply.h"

#include <stdio.h>
#include <string.h>

#include "core/context.h"
#include "core/memory.h"
#include "util/parse.h"

int emq_reply_int(struct emq_cmd *cmd, long long number) {
    return emq_reply_if_aborted(cmd) ? REDISMODULE_OK : RedisModule_ReplyWithLongLong(cmd->ctx, number);
}

int emq_reply_status(struct emq_cmd *cmd, const char *status) {
    if (emq_reply_if_aborted(cmd)) return REDISMODULE_OK;
    RedisModule_ReplyWithArray(cmd->ctx, 1);
    return RedisModule_ReplyWithStringBuffer(cmd->ctx, status, strlen(status));
}

#define MAX_ERROR_BYTES 2048

int emq_reply_error_text(struct emq_cmd *cmd, const char *text) {
    if (cmd->met_corruption) text = "EMQDECLINE a key is corrupt, which requires the script";
    if (cmd->out_of_memory) text = "OOM memory allocation failed; no changes were made";
    char safe[MAX_ERROR_BYTES];
    size_t len = 0;
    for (; text[len] != '\0' && len + 1 < sizeof safe; len++) {
        safe[len] = text[len] == '\r' || text[len] == '\n' ? ' ' : text[len];
    }
    safe[len] = '\0';
    return RedisModule_ReplyWithError(cmd->ctx, safe);
}

void emq_decline(struct emq_cmd *cmd, const char *reason) {
    char text[160];
    snprintf(text, sizeof text, "EMQDECLINE %s, which requires the script", reason);
    emq_reply_error_text(cmd, text);
}

bool emq_reply_if_aborted(struct emq_cmd *cmd) {
    bool is_aborted = cmd->out_of_memory || cmd->met_corruption;
    if (is_aborted) emq_reply_error_text(cmd, "");
    return is_aborted;
}

bool emq_int_arg(struct emq_cmd *cmd, int pos, const char *name, long long min, long long max, long long *number) {
    struct emq_span text = emq_arg(cmd, pos);
    if (emq_parse_int(text.ptr, text.len, min, max, number)) return true;
    char message[160];
    snprintf(message, sizeof message, "ERR %s must be an integer from %lld to %lld", name, min, max);
    emq_reply_error_text(cmd, message);
    return false;
}

bool emq_has_arg(const struct emq_cmd *cmd, int pos) { return pos < cmd->argc && emq_arg(cmd, pos).len > 0; }

bool emq_begin_writes(struct emq_cmd *cmd, size_t strings) {
    emq_reserve_for_writes(cmd, strings);
    if (emq_reply_if_aborted(cmd)) return false;
    cmd->writing = true;
    return true;
}
