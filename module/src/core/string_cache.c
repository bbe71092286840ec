/* Caches timestamps and key names across commands. See string_cache.h. */
#include "core/string_cache.h"

#include <string.h>

#include "core/context.h"
#include "core/memory.h"

static RedisModuleString *retain(struct emq_cmd *cmd, RedisModuleString *string) {
    RedisModule_RetainString(NULL, string);
    return emq_own(cmd, string);
}

RedisModuleString *emq_timestamp_string(struct emq_cmd *cmd, long long ms) {
    /* Two entries: the current time and the lease deadline. */
    static struct {
        long long ms;
        RedisModuleString *text;
    } last[2];
    static int older;
    for (int i = 0; i < 2; i++) {
        if (last[i].text != NULL && last[i].ms == ms) return retain(cmd, last[i].text);
    }
    if (last[older].text != NULL) RedisModule_FreeString(NULL, last[older].text);
    last[older].ms = ms;
    last[older].text = RedisModule_CreateStringFromLongLong(NULL, ms);
    RedisModuleString *text = last[older].text;
    older = !older;
    return retain(cmd, text);
}

struct cached_queue {
    char base[128]; /* longer prefixes are not cached */
    size_t len;     /* 0 if the entry is unused */
    RedisModuleString *names[EMQ_KEY_ID_COUNT];
};

static struct cached_queue *cache_entry(struct emq_span base) {
    static struct cached_queue queues[16];
    /* Index by the last byte of the queue name, which precedes "}:". */
    struct cached_queue *queue = &queues[base.len > 2 ? (unsigned char)base.ptr[base.len - 3] % 16 : 0];
    if (base.len == 0 || base.len > sizeof queue->base) return NULL;
    if (queue->len == base.len && memcmp(queue->base, base.ptr, base.len) == 0) return queue;
    for (int i = 0; i < EMQ_KEY_ID_COUNT; i++) {
        if (queue->names[i] != NULL) RedisModule_FreeString(NULL, queue->names[i]);
        queue->names[i] = NULL;
    }
    memcpy(queue->base, base.ptr, base.len);
    queue->len = base.len;
    return queue;
}

RedisModuleString *emq_queue_key_name(struct emq_cmd *cmd, enum emq_key_id key_id, const char *suffix) {
    struct cached_queue *queue = cache_entry(cmd->base);
    struct emq_span parts[] = {cmd->base, emq_literal(suffix)};
    if (queue == NULL) return emq_join(cmd, parts, 2, "", 0);
    if (queue->names[key_id] == NULL) {
        RedisModuleString *name = emq_join(cmd, parts, 2, "", 0);
        if (cmd->out_of_memory) return name; /* do not cache a placeholder */
        RedisModule_RetainString(NULL, name);
        queue->names[key_id] = name;
        return name;
    }
    return retain(cmd, queue->names[key_id]);
}
