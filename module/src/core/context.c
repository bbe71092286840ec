/* The life cycle of a running command, and its arguments, clock and temporary strings. See context.h. */
#include "core/context.h"

#include <string.h>

#include "core/memory.h"
#include "util/table.h"

void emq_cmd_init(struct emq_cmd *cmd, RedisModuleCtx *ctx, const struct emq_spec *spec, RedisModuleString **argv,
                  int argc) {
    cmd->ctx = ctx;
    cmd->spec = spec;
    cmd->argv = argv;
    cmd->argc = argc;
    for (int i = 0; i < argc && i < EMQ_CACHED_ARGS; i++) cmd->args[i] = emq_span_of(argv[i]);
    cmd->base = EMQ_EMPTY_SPAN;
    cmd->now_ms = 0;
    cmd->flat_added = cmd->leases_ended = cmd->free_slots = 0;
    cmd->has_queue_limit = cmd->out_of_memory = cmd->met_corruption = cmd->writing = false;
    cmd->lane_limits = EMQ_LIMITS_UNKNOWN;
    memset(cmd->queue_keys, 0, sizeof cmd->queue_keys);
    emq_table_init(&cmd->keys, sizeof(struct emq_key), cmd->inline_keys);
    emq_table_init(&cmd->lanes, sizeof(struct emq_lane_ref), cmd->inline_lanes);
    cmd->owned = cmd->inline_owned;
    cmd->owned_count = 0;
    cmd->owned_capacity = sizeof cmd->inline_owned / sizeof *cmd->inline_owned;
}

void emq_cmd_free(struct emq_cmd *cmd) {
    for (uint32_t i = 0; i < cmd->keys.count; i++) {
        struct emq_key *key = emq_table_at(&cmd->keys, i);
        if (key->handle != NULL) RedisModule_CloseKey(key->handle);
        if (key->owns_name) RedisModule_FreeString(NULL, key->name);
    }
    for (uint32_t i = 0; i < cmd->owned_count; i++) RedisModule_FreeString(NULL, cmd->owned[i]);
    if (cmd->owned != cmd->inline_owned) RedisModule_Free(cmd->owned);
    emq_table_free(&cmd->keys, RedisModule_Free);
    emq_table_free(&cmd->lanes, RedisModule_Free);
}

long long emq_now(struct emq_cmd *cmd) {
    if (cmd->now_ms == 0) {
        /* Without a cached clock, TIME reads the system clock too. */
        cmd->now_ms = RedisModule_CachedMicroseconds != NULL ? RedisModule_CachedMicroseconds() / 1000
                                                             : RedisModule_Milliseconds();
    }
    return cmd->now_ms;
}

RedisModuleString *emq_int_string(struct emq_cmd *cmd, long long number) {
    if (number == 0 || number == 1) return emq_interned[number == 0 ? EMQ_ZERO : EMQ_ONE];
    return emq_own(cmd, RedisModule_CreateStringFromLongLong(NULL, number));
}

static RedisModuleString *join_long(struct emq_cmd *cmd, const struct emq_span *parts, size_t count,
                                    const char *separator, size_t separator_len) {
    RedisModuleString *joined = RedisModule_CreateString(NULL, parts[0].ptr, parts[0].len);
    for (size_t i = 1; i < count; i++) {
        if (separator_len > 0) RedisModule_StringAppendBuffer(NULL, joined, separator, separator_len);
        RedisModule_StringAppendBuffer(NULL, joined, parts[i].ptr, parts[i].len);
    }
    return emq_own(cmd, joined);
}

RedisModuleString *emq_join(struct emq_cmd *cmd, const struct emq_span *parts, size_t count, const char *separator,
                            size_t separator_len) {
    char buffer[256], *end = buffer;
    buffer[0] = '\0';
    size_t len = separator_len * (count - 1);
    for (size_t i = 0; i < count; i++) len += parts[i].len;
    if (len > sizeof buffer) return join_long(cmd, parts, count, separator, separator_len);
    for (size_t i = 0; i < count; i++) {
        if (i > 0) {
            memcpy(end, separator, separator_len);
            end += separator_len;
        }
        memcpy(end, parts[i].ptr, parts[i].len);
        end += parts[i].len;
    }
    return emq_own(cmd, RedisModule_CreateString(NULL, buffer, len));
}
