/* Allocation that may fail, and ownership of strings. See memory.h. */
#include "core/memory.h"

#include <stdlib.h>
#include <string.h>

#include "core/text.h"
#include "util/table.h"

#ifdef EMQ_FAIL_ALLOC
/* Test builds fail one in EMQ_FAIL_ALLOC_ONE_IN allocations. */
static bool inject_failure(void) {
    static long one_in = -1;
    static uint32_t rng = 1;
    if (one_in < 0) one_in = getenv("EMQ_FAIL_ALLOC_ONE_IN") == NULL ? 0 : atol(getenv("EMQ_FAIL_ALLOC_ONE_IN"));
    rng = rng * 1664525u + 1013904223u;
    return one_in > 0 && (rng >> 8) % (uint32_t)one_in == 0;
}
#else
static bool inject_failure(void) { return false; }
#endif

void *emq_try_alloc(size_t bytes) {
    if (inject_failure()) return NULL;
    return RedisModule_TryAlloc != NULL ? RedisModule_TryAlloc(bytes) : RedisModule_Alloc(bytes);
}

void emq_set_out_of_memory(struct emq_cmd *cmd) {
#ifdef EMQ_FAIL_ALLOC
    if (cmd->writing) abort(); /* emq_begin_writes reserved too little */
#endif
    cmd->out_of_memory = !cmd->writing;
}

struct emq_key *emq_placeholder_key(struct emq_cmd *cmd, enum emq_key_type type) {
    emq_set_out_of_memory(cmd);
    cmd->placeholder_key = (struct emq_key){
        .entry = {EMQ_EMPTY_SPAN, 0}, .name = emq_interned[EMQ_EMPTY], .type = type, .wrong_type = true};
    return &cmd->placeholder_key;
}

struct emq_lane_ref *emq_placeholder_lane(struct emq_cmd *cmd) {
    cmd->placeholder_lane =
        (struct emq_lane_ref){.group = emq_interned[EMQ_EMPTY], .set = emq_placeholder_key(cmd, EMQ_ZSET)};
    return &cmd->placeholder_lane;
}

static bool reserve_owned(struct emq_cmd *cmd, uint32_t extra) {
    uint32_t capacity = cmd->owned_capacity;
    if (cmd->owned_count + extra <= capacity) return true;
#ifdef EMQ_FAIL_ALLOC
    capacity = cmd->owned_count + extra; /* no slack, to expose reservations that are too small */
#endif
    while (capacity < cmd->owned_count + extra) capacity *= 2;
    RedisModuleString **grown = emq_try_alloc(capacity * sizeof *grown);
    if (grown == NULL) return false;
    memcpy(grown, cmd->owned, cmd->owned_count * sizeof *grown);
    if (cmd->owned != cmd->inline_owned) RedisModule_Free(cmd->owned);
    cmd->owned = grown;
    cmd->owned_capacity = capacity;
    return true;
}

RedisModuleString *emq_own(struct emq_cmd *cmd, RedisModuleString *string) {
    if (string == NULL) return NULL;
    if (!reserve_owned(cmd, 1)) {
        emq_set_out_of_memory(cmd);
        if (!cmd->out_of_memory) return string;
        RedisModule_FreeString(NULL, string);
        return emq_interned[EMQ_EMPTY];
    }
    cmd->owned[cmd->owned_count++] = string;
    return string;
}

/* The number of queue keys that may first be opened while writing. */
enum { LATE_KEYS = 6 };

void emq_reserve_for_writes(struct emq_cmd *cmd, size_t strings) {
    if (!emq_table_reserve(&cmd->keys, LATE_KEYS, emq_try_alloc, RedisModule_Free) ||
        !reserve_owned(cmd, (uint32_t)strings + cmd->lanes.count + LATE_KEYS)) {
        emq_set_out_of_memory(cmd);
    }
}
