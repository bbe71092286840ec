/* Updates a parent job, exactly once, when one of its children completes or dies. See flows.h. */
#include "queue/flows.h"

#include <string.h>

#include "core/context.h"
#include "core/string_cache.h"
#include "core/text.h"
#include "queue/lane_state.h"
#include "queue/watchers.h"
#include "storage/keys.h"
#include "storage/rows.h"
#include "storage/write.h"
#include "util/parse.h"

static struct emq_span queue_name(const struct emq_cmd *cmd) {
    /* Strip "emq:{" and "}:". */
    return (struct emq_span){cmd->base.ptr + 5, cmd->base.len - 7};
}

/* Read the number of unfinished children (0 if missing). Returns false if it is malformed. */
static bool read_dependencies(struct emq_key *key, long long *number) {
    *number = 0;
    if (emq_is_absent(key)) return true;
    size_t len = 0;
    const char *text = RedisModule_StringDMA(key->handle, &len, REDISMODULE_READ);
    return text != NULL && emq_parse_counter(text, len, number);
}

static struct emq_error validate_parent(struct emq_cmd *cmd, struct emq_parent *loaded) {
    long long number;
    const struct emq_key *keys[] = {loaded->processed, loaded->failed, loaded->unsuccessful, loaded->dependencies};
    for (size_t i = 0; i < sizeof keys / sizeof *keys; i++) {
        if (keys[i]->wrong_type) return emq_type_error(keys[i]);
    }
    if (!read_dependencies(loaded->dependencies, &number)) {
        return (struct emq_error){EMQ_KEY_NOT_INTEGER, loaded->dependencies->entry.name, EMQ_EMPTY_SPAN};
    }
    const enum emq_key_id key_ids[] = {EMQ_KEY_PENDING, EMQ_KEY_DEAD, EMQ_KEY_OUTBOX};
    for (size_t i = 0; i < sizeof key_ids / sizeof *key_ids; i++) {
        if (emq_queue_key(cmd, key_ids[i])->wrong_type) return emq_type_error(emq_queue_key(cmd, key_ids[i]));
    }
    return loaded->lane != NULL ? loaded->lane->error : emq_type_error(loaded->row);
}

struct emq_error emq_load_parent(struct emq_cmd *cmd, RedisModuleString *parent, RedisModuleString *queue,
                                 struct emq_parent *loaded) {
    memset(loaded, 0, sizeof *loaded);
    if (queue != NULL) {
        *loaded = (struct emq_parent){.exists = true, .id = parent, .queue = queue};
        return emq_type_error(emq_queue_key(cmd, EMQ_KEY_OUTBOX));
    }
    struct emq_span id = emq_span_of(parent);
    struct emq_key *row = emq_open_row(cmd, id);
    /* A missing, incomplete or corrupt parent row is ignored. */
    if (row->wrong_type || emq_hget(cmd, row, emq_interned[EMQ_ATTEMPTS]) == NULL) return EMQ_NO_ERROR;
    RedisModuleString *group = emq_hget(cmd, row, emq_interned[EMQ_GROUP]);
    loaded->exists = true;
    loaded->id = parent;
    loaded->row = row;
    loaded->lane = group != NULL ? emq_load_lane(cmd, group) : NULL;
    loaded->parent = emq_hget(cmd, row, emq_interned[EMQ_PARENT]);
    loaded->parent_queue = emq_hget(cmd, row, emq_interned[EMQ_PARENT_QUEUE]);
    loaded->failure_ignored = emq_equal_cstr(emq_hget(cmd, row, emq_interned[EMQ_PARENT_POLICY]), "id");
    loaded->processed = emq_open_derived(cmd, "job:", id, ":processed", EMQ_HASH, true);
    loaded->failed = emq_open_derived(cmd, "job:", id, ":failed", EMQ_HASH, true);
    loaded->unsuccessful = emq_open_derived(cmd, "job:", id, ":unsuccessful", EMQ_HASH, true);
    loaded->dependencies = emq_open_derived(cmd, "job:", id, ":dependencies", EMQ_STRING, true);
    return validate_parent(cmd, loaded);
}

/* Count one child as finished, and make a waiting parent ready after the last one. */
static void resolve_dependency(struct emq_cmd *cmd, struct emq_parent *parent) {
    long long left = 0;
    if (!read_dependencies(parent->dependencies, &left)) return;
    emq_decr(cmd, parent->dependencies, left);
    if (left - 1 > 0) return;
    if (emq_equal_cstr(emq_hget(cmd, parent->row, emq_interned[EMQ_STATE]), "awaiting_children")) {
        emq_make_ready(cmd, parent->row, parent->id, parent->lane);
    }
}

void emq_child_completed(struct emq_cmd *cmd, struct emq_parent *parent, RedisModuleString *id,
                         RedisModuleString *result) {
    if (!parent->exists) return;
    if (parent->queue != NULL) {
        struct emq_span parts[] = {emq_span_of(parent->queue), emq_span_of(parent->id), emq_span_of(id),
                                   emq_span_of(result)};
        emq_rpush(cmd, emq_queue_key(cmd, EMQ_KEY_OUTBOX), emq_join(cmd, parts, 4, "\0", 1));
        return;
    }
    /* Do not recreate a parent that this command deleted: it may be in the same batch, or be the job itself. */
    if (emq_hget(cmd, parent->row, emq_interned[EMQ_ATTEMPTS]) == NULL) return;
    if (emq_hsetnx(cmd, parent->processed, id, result) && emq_hget(cmd, parent->unsuccessful, id) == NULL) {
        resolve_dependency(cmd, parent);
    }
}

static void push_failure(struct emq_cmd *cmd, struct emq_span queue, RedisModuleString *parent, struct emq_span child,
                         bool ignored, struct emq_span reason) {
    struct emq_span policy = emq_literal(ignored ? "id" : "fp");
    struct emq_span parts[] = {EMQ_EMPTY_SPAN, emq_literal("fail"), queue, emq_span_of(parent), child, policy, reason};
    emq_rpush(cmd, emq_queue_key(cmd, EMQ_KEY_OUTBOX), emq_join(cmd, parts, 7, "\0", 1));
}

/* A failure propagates one level per command. If it kills the parent, the grandparent is notified through the
 * outbox. */
void emq_child_died(struct emq_cmd *cmd, struct emq_parent *parent, RedisModuleString *id, bool ignored,
                    RedisModuleString *reason) {
    if (!parent->exists) return;
    if (parent->queue != NULL) {
        push_failure(cmd, emq_span_of(parent->queue), parent->id, emq_span_of(id), ignored, emq_span_of(reason));
        return;
    }
    if (ignored) {
        if (emq_hsetnx(cmd, parent->unsuccessful, id, reason)) resolve_dependency(cmd, parent);
        return;
    }
    if (!emq_hsetnx(cmd, parent->failed, id, reason)) return;
    RedisModuleString *state = emq_hget(cmd, parent->row, emq_interned[EMQ_STATE]);
    if (!emq_equal_cstr(state, "awaiting_children") && !emq_equal_cstr(state, "pending")) return;
    /* Other clients put a parent in the flat set even if it has a lane, so remove it from both. */
    emq_zrem(cmd, emq_queue_key(cmd, EMQ_KEY_PENDING), parent->id);
    if (parent->lane != NULL) emq_remove_from_lane(cmd, parent->lane, parent->id);
    RedisModuleString *pairs[] = {emq_interned[EMQ_STATE], emq_interned[EMQ_DEAD], emq_interned[EMQ_DIED_AT],
                                  emq_timestamp_string(cmd, emq_now(cmd))};
    emq_hset(cmd, parent->row, pairs, 4);
    emq_zadd(cmd, emq_queue_key(cmd, EMQ_KEY_DEAD), 0, parent->id);
    RedisModuleString *error = emq_hget(cmd, parent->row, emq_interned[EMQ_LAST_ERROR]);
    emq_notify_dead(cmd, parent->row, parent->id, error != NULL ? error : emq_interned[EMQ_EMPTY]);
    if (parent->parent == NULL) return;
    struct emq_span queue = parent->parent_queue != NULL ? emq_span_of(parent->parent_queue) : queue_name(cmd);
    push_failure(cmd, queue, parent->parent, emq_span_of(parent->id), parent->failure_ignored, emq_span_of(reason));
}

void emq_report_corrupt(struct emq_cmd *cmd, struct emq_key *row) {
    RedisModuleString *parent = emq_hget(cmd, row, emq_interned[EMQ_PARENT]);
    if (parent == NULL || emq_equal_cstr(emq_hget(cmd, row, emq_interned[EMQ_STATE]), "dead")) return;
    if (emq_queue_key(cmd, EMQ_KEY_OUTBOX)->wrong_type) return;
    RedisModuleString *queue = emq_hget(cmd, row, emq_interned[EMQ_PARENT_QUEUE]);
    bool ignored = emq_equal_cstr(emq_hget(cmd, row, emq_interned[EMQ_PARENT_POLICY]), "id");
    size_t prefix = cmd->base.len + strlen("job:");
    struct emq_span id = {row->entry.name.ptr + prefix, row->entry.name.len - prefix};
    push_failure(cmd, queue != NULL ? emq_span_of(queue) : queue_name(cmd), parent, id, ignored,
                 emq_literal("corrupt data"));
}
