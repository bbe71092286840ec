/* Opening and reading keys. See keys.h. */
#include "storage/keys.h"

#include <string.h>

#include "core/context.h"
#include "core/memory.h"
#include "core/string_cache.h"
#include "util/table.h"

static const struct {
    const char *suffix;
    enum emq_key_type type;
    bool for_write;
} QUEUE_KEYS[EMQ_KEY_ID_COUNT] = {
    [EMQ_KEY_RING] = {"ring", EMQ_LIST, true},
    [EMQ_KEY_LANES] = {"lanes", EMQ_ZSET, true},
    [EMQ_KEY_GACTIVE] = {"gactive", EMQ_HASH, true},
    [EMQ_KEY_GLIMIT] = {"glimit", EMQ_HASH, false},
    [EMQ_KEY_PAUSED] = {"paused", EMQ_SET, false},
    [EMQ_KEY_WAKE] = {"wake", EMQ_LIST, true},
    [EMQ_KEY_META] = {"meta", EMQ_HASH, false},
    [EMQ_KEY_FRESH_NEXT] = {"fresh_next", EMQ_SET, false},
    [EMQ_KEY_PENDING] = {"pending", EMQ_ZSET, true},
    [EMQ_KEY_COMPLETED] = {"metrics:completed", EMQ_HASH, true},
    [EMQ_KEY_RETENTION] = {"retention", EMQ_HASH, false},
    [EMQ_KEY_GDEFAULTS] = {"gdefaults", EMQ_HASH, false},
    [EMQ_KEY_GRATE] = {"grate", EMQ_HASH, false},
    [EMQ_KEY_GPAUSES] = {"gpauses", EMQ_ZSET, false},
    [EMQ_KEY_EXPIRIES] = {"expiries", EMQ_ZSET, true},
    [EMQ_KEY_THROTTLED] = {"throttled", EMQ_ZSET, true},
    [EMQ_KEY_SCHEDULE] = {"schedule", EMQ_ZSET, false},
    [EMQ_KEY_SCHEDULES] = {"schedules", EMQ_ZSET, false},
    [EMQ_KEY_REPEAT] = {"repeat", EMQ_ZSET, false},
    [EMQ_KEY_WATCH] = {"watch", EMQ_STRING, true},
};

static void open_handle(struct emq_cmd *cmd, struct emq_key *key, bool for_write) {
    key->writable = for_write;
    key->handle =
        RedisModule_OpenKey(cmd->ctx, key->name, for_write ? REDISMODULE_READ | REDISMODULE_WRITE : REDISMODULE_READ);
    int actual = key->handle == NULL ? REDISMODULE_KEYTYPE_EMPTY : RedisModule_KeyType(key->handle);
    key->wrong_type = actual != REDISMODULE_KEYTYPE_EMPTY && actual != (int)key->type;
    if (key->wrong_type) emq_note_corruption(cmd);
}

/* Takes ownership of `name` if `owns` is set. */
static struct emq_key *open_new(struct emq_cmd *cmd, RedisModuleString *name, struct emq_span text, bool owns,
                                enum emq_key_type type, bool for_write) {
    struct emq_key *key = emq_table_add(&cmd->keys, text, emq_try_alloc, RedisModule_Free);
    if (key == NULL) {
        if (owns) RedisModule_FreeString(NULL, name);
        return emq_placeholder_key(cmd, type);
    }
    key->name = name;
    key->owns_name = owns;
    key->type = type;
    open_handle(cmd, key, for_write);
    return key;
}

/* Return a key that is already open, reopening it for writing if needed. */
static struct emq_key *reuse_key(struct emq_cmd *cmd, struct emq_key *key, enum emq_key_type type, bool for_write) {
    if (key->type != type) {
        /* Lookups still find the first entry. This one gets no handle, because two handles would conflict. */
        struct emq_key *other = emq_table_add(&cmd->keys, key->entry.name, emq_try_alloc, RedisModule_Free);
        if (other == NULL) return emq_placeholder_key(cmd, type);
        *other = (struct emq_key){.entry = other->entry, .name = key->name, .type = type, .wrong_type = true};
        emq_note_corruption(cmd);
        return other;
    }
    if (for_write && !key->writable) {
        if (key->handle != NULL) RedisModule_CloseKey(key->handle);
        open_handle(cmd, key, true);
    }
    return key;
}

static struct emq_key *open_named(struct emq_cmd *cmd, RedisModuleString *name, struct emq_span text,
                                  enum emq_key_type type, bool for_write) {
    struct emq_key *key = emq_table_find(&cmd->keys, text);
    return key != NULL ? reuse_key(cmd, key, type, for_write) : open_new(cmd, name, text, false, type, for_write);
}

struct emq_key *emq_open(struct emq_cmd *cmd, RedisModuleString *name, enum emq_key_type type, bool for_write) {
    return open_named(cmd, name, emq_span_of(name), type, for_write);
}

struct emq_key *emq_open_arg(struct emq_cmd *cmd, int pos, enum emq_key_type type, bool for_write) {
    return open_named(cmd, cmd->argv[pos], emq_arg(cmd, pos), type, for_write);
}

/* Slow path for names that do not fit the stack buffer. */
static struct emq_key *open_long(struct emq_cmd *cmd, const struct emq_span parts[4], enum emq_key_type type,
                                 bool for_write) {
    RedisModuleString *full_name = RedisModule_CreateString(NULL, parts[0].ptr, parts[0].len);
    for (int i = 1; i < 4; i++) RedisModule_StringAppendBuffer(NULL, full_name, parts[i].ptr, parts[i].len);
    struct emq_key *key = emq_table_find(&cmd->keys, emq_span_of(full_name));
    if (key == NULL) return open_new(cmd, full_name, emq_span_of(full_name), true, type, for_write);
    RedisModule_FreeString(NULL, full_name);
    return reuse_key(cmd, key, type, for_write);
}

struct emq_key *emq_open_derived(struct emq_cmd *cmd, const char *infix, struct emq_span name, const char *suffix,
                                 enum emq_key_type type, bool for_write) {
    char buffer[256], *end = buffer;
    const struct emq_span parts[4] = {cmd->base, emq_literal(infix), name, emq_literal(suffix)};
    struct emq_span text = {buffer, parts[0].len + parts[1].len + parts[2].len + parts[3].len};
    if (text.len > sizeof buffer) return open_long(cmd, parts, type, for_write);
    for (int i = 0; i < 4; end += parts[i++].len) memcpy(end, parts[i].ptr, parts[i].len);
    struct emq_key *key = emq_table_find(&cmd->keys, text);
    if (key != NULL) return reuse_key(cmd, key, type, for_write);
    RedisModuleString *full_name = RedisModule_CreateString(NULL, text.ptr, text.len);
    return open_new(cmd, full_name, emq_span_of(full_name), true, type, for_write);
}

struct emq_key *emq_queue_key(struct emq_cmd *cmd, enum emq_key_id key_id) {
    if (cmd->queue_keys[key_id] == NULL) {
        RedisModuleString *name = emq_queue_key_name(cmd, key_id, QUEUE_KEYS[key_id].suffix);
        cmd->queue_keys[key_id] = emq_open(cmd, name, QUEUE_KEYS[key_id].type, QUEUE_KEYS[key_id].for_write);
    }
    return cmd->queue_keys[key_id];
}

bool emq_queue_key_exists(struct emq_cmd *cmd, enum emq_key_id key_id) {
    return RedisModule_KeyExists(cmd->ctx, emq_queue_key_name(cmd, key_id, QUEUE_KEYS[key_id].suffix));
}

bool emq_is_absent(const struct emq_key *key) {
    return !key->wrong_type && (key->handle == NULL || RedisModule_KeyType(key->handle) == REDISMODULE_KEYTYPE_EMPTY);
}

long long emq_length(const struct emq_key *key) {
    return key->wrong_type || key->handle == NULL ? 0 : (long long)RedisModule_ValueLength(key->handle);
}

RedisModuleString *emq_hget(struct emq_cmd *cmd, struct emq_key *key, RedisModuleString *field) {
    if (key->wrong_type || key->handle == NULL) return NULL;
    RedisModuleString *value = NULL;
    RedisModule_HashGet(key->handle, REDISMODULE_HASH_NONE, field, &value, NULL);
    return emq_own(cmd, value);
}

void emq_hget3(struct emq_cmd *cmd, struct emq_key *key, const enum emq_interned_id fields[3],
               RedisModuleString *values[3]) {
    values[0] = values[1] = values[2] = NULL;
    if (key->wrong_type || key->handle == NULL) return;
    RedisModule_HashGet(key->handle, REDISMODULE_HASH_NONE, emq_interned[fields[0]], &values[0],
                        emq_interned[fields[1]], &values[1], emq_interned[fields[2]], &values[2], NULL);
    for (int i = 0; i < 3; i++) values[i] = emq_own(cmd, values[i]);
}

void emq_hget4(struct emq_cmd *cmd, struct emq_key *key, const enum emq_interned_id fields[4],
               RedisModuleString *values[4]) {
    values[0] = values[1] = values[2] = values[3] = NULL;
    if (key->wrong_type || key->handle == NULL) return;
    RedisModule_HashGet(key->handle, REDISMODULE_HASH_NONE, emq_interned[fields[0]], &values[0],
                        emq_interned[fields[1]], &values[1], emq_interned[fields[2]], &values[2],
                        emq_interned[fields[3]], &values[3], NULL);
    for (int i = 0; i < 4; i++) values[i] = emq_own(cmd, values[i]);
}

bool emq_zscore(struct emq_key *key, RedisModuleString *member, double *score) {
    return !key->wrong_type && key->handle != NULL &&
           RedisModule_ZsetScore(key->handle, member, score) == REDISMODULE_OK;
}

bool emq_sismember(struct emq_cmd *cmd, struct emq_key *key, RedisModuleString *member) {
    if (emq_length(key) == 0) return false;
    /* Always pass "!": on some servers, a call without it discards the writes queued for replication. */
    RedisModuleCallReply *reply = RedisModule_Call(cmd->ctx, "SISMEMBER", "!ss", key->name, member);
    if (reply == NULL) return false;
    bool found =
        RedisModule_CallReplyType(reply) == REDISMODULE_REPLY_INTEGER && RedisModule_CallReplyInteger(reply) == 1;
    RedisModule_FreeCallReply(reply);
    return found;
}

bool emq_load_counter(struct emq_cmd *cmd, struct emq_key *key, RedisModuleString *field, long long *number) {
    RedisModuleString *text = emq_hget(cmd, key, field);
    if (text != NULL && emq_to_counter(text, 0, number)) return true;
    if (text != NULL) emq_note_corruption(cmd);
    *number = 0;
    return false;
}
