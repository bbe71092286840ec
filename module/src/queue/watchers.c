/* Notifies clients that are waiting for a job to finish. See watchers.h. */
#include "queue/watchers.h"

#include <string.h>

#include "access/acl.h"
#include "core/context.h"
#include "core/text.h"

enum { MAX_LISTENERS = 8, MAX_LISTENER_BYTES = 64, MAX_BODY_BYTES = 64 * 1024 };

static void append(RedisModuleString *message, struct emq_span text) {
    RedisModule_StringAppendBuffer(NULL, message, text.ptr, text.len);
}

/* Valid job ids never need JSON escaping. */
static bool is_alphanumeric(struct emq_span id) {
    for (size_t i = 0; i < id.len; i++) {
        char c = id.ptr[i];
        if (!((c >= '0' && c <= '9') || (c >= 'A' && c <= 'Z') || (c >= 'a' && c <= 'z'))) return false;
    }
    return true;
}

static void append_number(RedisModuleString *message, const char *name, RedisModuleString *number) {
    long long ignored;
    append(message, emq_literal(name));
    append(message, emq_to_counter(number, 0, &ignored) ? emq_span_of(number) : emq_literal("0"));
}

static RedisModuleString *format_event(struct emq_cmd *cmd, const struct emq_job_event *event) {
    RedisModuleString *message = RedisModule_CreateString(NULL, "{\"event\":\"", 10);
    struct emq_span body = emq_span_of(event->result);
    append(message, emq_literal("completed"));
    append(message, emq_literal("\",\"job\":\""));
    append(message, emq_span_of(event->id));
    append_number(message, "\",\"attempts\":", event->attempts);
    RedisModuleString *timestamp = RedisModule_CreateStringFromLongLong(NULL, emq_now(cmd));
    append(message, emq_literal(",\"completed_at\":"));
    append(message, emq_span_of(timestamp));
    RedisModule_FreeString(NULL, timestamp);
    append(message, emq_literal("}"));
    if (body.len <= MAX_BODY_BYTES) {
        append(message, emq_literal("\n"));
        append(message, body);
    }
    return message;
}

/* Use the PUBLISH command, because the module API's publish function is not replicated. */
static void publish(struct emq_cmd *cmd, struct emq_span listener, RedisModuleString *message) {
    RedisModuleString *channel = RedisModule_CreateString(NULL, cmd->base.ptr, cmd->base.len);
    append(channel, emq_literal("done:"));
    append(channel, listener);
    if (emq_can_publish(cmd, channel)) {
        RedisModuleCallReply *reply = RedisModule_Call(cmd->ctx, "PUBLISH", "!ss", channel, message);
        if (reply != NULL) RedisModule_FreeCallReply(reply);
    }
    RedisModule_FreeString(NULL, channel);
}

void emq_notify_watchers(struct emq_cmd *cmd, RedisModuleString *watchers, const struct emq_job_event *event) {
    if (watchers == NULL || !is_alphanumeric(emq_span_of(event->id))) return;
    RedisModuleString *message = format_event(cmd, event);
    struct emq_span names = emq_span_of(watchers);
    size_t from = 0;
    for (int count = 0; count < MAX_LISTENERS; count++) {
        while (from < names.len && names.ptr[from] == ' ') from++;
        if (from == names.len) break;
        const char *end = memchr(names.ptr + from, ' ', names.len - from);
        struct emq_span name = {names.ptr + from, end != NULL ? (size_t)(end - names.ptr) - from : names.len - from};
        if (name.len <= MAX_LISTENER_BYTES) publish(cmd, name, message);
        from += name.len;
    }
    RedisModule_FreeString(NULL, message);
}
