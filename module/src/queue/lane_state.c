/* Loads lanes, moves jobs in and out of them, and writes the resulting bookkeeping. See lane_state.h. */
#include "queue/lane_state.h"

#include "core/context.h"
#include "core/memory.h"
#include "core/text.h"
#include "policy/lanes.h"
#include "queue/heads.h"
#include "queue/limits.h"
#include "storage/batch.h"
#include "storage/keys.h"
#include "storage/rows.h"
#include "storage/write.h"
#include "util/table.h"

/* ---- Loading ----------------------------------------------------------------------------------------------------- */

static struct emq_lane_ref *new_lane(struct emq_cmd *cmd, RedisModuleString *group) {
    struct emq_span name = emq_span_of(group);
    struct emq_lane_ref *lane = emq_table_add(&cmd->lanes, name, emq_try_alloc, RedisModule_Free);
    if (lane == NULL) return NULL;
    lane->state = (struct emq_lane){0};
    lane->group = group;
    lane->leaves_ring = false;
    lane->sort_offset = 0;
    lane->set = emq_open_derived(cmd, "g:", name, ":pending", EMQ_ZSET, true);
    return lane;
}

static void read_lane(struct emq_cmd *cmd, struct emq_lane_ref *lane) {
    struct emq_key *limits = emq_queue_key(cmd, EMQ_KEY_GLIMIT), *paused = emq_queue_key(cmd, EMQ_KEY_PAUSED);
    struct emq_lane *state = &lane->state;
    emq_load_counter(cmd, emq_queue_key(cmd, EMQ_KEY_GACTIVE), lane->group, &state->in_flight);
    state->limited = emq_load_counter(cmd, limits, lane->group, &state->limit);
    state->paused = emq_sismember(cmd, paused, lane->group);
    state->depth = emq_length(lane->set);
}

static struct emq_lane_ref *find_lane(struct emq_cmd *cmd, RedisModuleString *group) {
    return emq_table_find(&cmd->lanes, emq_span_of(group));
}

struct emq_lane_ref *emq_load_lane(struct emq_cmd *cmd, RedisModuleString *group) {
    struct emq_lane_ref *lane = find_lane(cmd, group);
    if (lane != NULL) return lane;
    lane = new_lane(cmd, group);
    if (lane == NULL) return emq_placeholder_lane(cmd);
    read_lane(cmd, lane);
    struct emq_lane *state = &lane->state;
    /* emq_flush_lanes writes these keys, and opening them checks their types. */
    emq_queue_key(cmd, EMQ_KEY_RING);
    emq_queue_key(cmd, EMQ_KEY_WAKE);
    emq_queue_key(cmd, EMQ_KEY_LANES);
    state->registered = state->depth > 0 || state->in_flight > 0;
    emq_load_lane_limits(cmd, lane);
    /* Time does not move a lane, so its place follows from `throttled` and not from the state of its limits. */
    state->on_ring = emq_is_unblocked(state) && !state->throttled;
    state->initial_servable = state->on_ring ? emq_servable_count(state) : 0;
    return lane;
}

void emq_load_free_slots(struct emq_cmd *cmd, struct emq_key *active) {
    long long limit = emq_queue_limit(cmd, emq_queue_key(cmd, EMQ_KEY_META));
    if (limit == 0) return;
    cmd->free_slots = limit - emq_length(active);
    cmd->has_queue_limit = true;
    emq_queue_key(cmd, EMQ_KEY_WAKE); /* checks its type */
}

/* ---- Moving jobs ------------------------------------------------------------------------------------------------- */

void emq_add_to_lane(struct emq_cmd *cmd, struct emq_lane_ref *lane, RedisModuleString *id, int priority) {
    if (emq_zadd(cmd, lane->set, -priority, id)) lane->state.depth++;
}

bool emq_remove_from_lane(struct emq_cmd *cmd, struct emq_lane_ref *lane, RedisModuleString *id) {
    if (!emq_zrem(cmd, lane->set, id)) return false;
    lane->state.depth--;
    return true;
}

void emq_make_ready(struct emq_cmd *cmd, struct emq_key *row, RedisModuleString *id, struct emq_lane_ref *lane) {
    emq_add_to_lane(cmd, lane, id, emq_row_priority(row));
    RedisModuleString *pairs[] = {emq_interned[EMQ_STATE], emq_interned[EMQ_PENDING]};
    emq_hset(cmd, row, pairs, 2);
}

/* ---- Removing lanes from the ring -------------------------------------------------------------------------------- */

#ifndef EMQ_TAIL_SCAN
#define EMQ_TAIL_SCAN 50
#endif
#ifndef EMQ_MAX_LREM_CALLS
#define EMQ_MAX_LREM_CALLS 5
#endif

/* Returns the number of lanes to remove. */
static uint32_t mark_leaving(struct emq_cmd *cmd) {
    uint32_t remaining = 0;
    for (uint32_t i = 0; i < cmd->lanes.count; i++) {
        struct emq_lane_ref *lane = emq_table_at(&cmd->lanes, i);
        lane->leaves_ring = emq_plan_lane_update(&lane->state).ring == EMQ_RING_LEAVE;
        remaining += lane->leaves_ring;
    }
    return remaining;
}

/* Return the lane at `offset` from the tail if it must be removed, otherwise NULL. */
static struct emq_lane_ref *leaving_at(struct emq_cmd *cmd, struct emq_key *ring, long offset) {
    RedisModuleString *entry = RedisModule_ListGet(ring->handle, -offset);
    if (entry == NULL) return NULL;
    struct emq_lane_ref *lane = emq_table_find(&cmd->lanes, emq_span_of(entry));
    RedisModule_FreeString(NULL, entry);
    return lane != NULL && lane->leaves_ring ? lane : NULL;
}

static void scan_from_tail(struct emq_cmd *cmd, struct emq_key *ring, long *offset, long end, uint32_t *remaining) {
    while (*remaining > 0 && *offset < end && *offset < (long)emq_length(ring)) {
        struct emq_lane_ref *lane = leaving_at(cmd, ring, *offset + 1);
        if (lane == NULL) {
            ++*offset;
            continue;
        }
        emq_lrem_at(cmd, ring, *offset + 1, lane->group);
        lane->leaves_ring = false;
        --*remaining;
    }
}

/* Equivalent to LREM ring -1 for each leaving lane. Recently served lanes are near the tail, so scan there first.
 * Reading entries through the API costs several times more than LREM, so the remaining lanes use LREM, unless there
 * are so many that one full scan is cheaper. */
static void remove_from_ring(struct emq_cmd *cmd) {
    uint32_t remaining = mark_leaving(cmd);
    struct emq_key *ring = remaining > 0 ? emq_queue_key(cmd, EMQ_KEY_RING) : NULL;
    long offset = 0, length = ring != NULL ? (long)emq_length(ring) : 0;
    if (length == 0) return;
    scan_from_tail(cmd, ring, &offset, EMQ_TAIL_SCAN, &remaining);
    if (remaining > EMQ_MAX_LREM_CALLS) scan_from_tail(cmd, ring, &offset, length, &remaining);
    for (uint32_t i = 0; remaining > 0 && offset < length && i < cmd->lanes.count; i++) {
        struct emq_lane_ref *lane = emq_table_at(&cmd->lanes, i);
        if (lane->leaves_ring) emq_lrem_last(cmd, ring, lane->group);
    }
}

/* ---- Flushing ---------------------------------------------------------------------------------------------------- */

static void write_in_flight(struct emq_cmd *cmd) {
    RedisModuleString *pairs[2 * EMQ_LANES_PER_WRITE], *idle[EMQ_LANES_PER_WRITE];
    size_t pair_count = 0, idle_count = 0;
    for (uint32_t i = 0; i < cmd->lanes.count; i++) {
        struct emq_lane_ref *lane = emq_table_at(&cmd->lanes, i);
        int action = (int)emq_plan_lane_update(&lane->state).count;
        if (action == EMQ_COUNT_SET) {
            pairs[pair_count++] = lane->group;
            pairs[pair_count++] = emq_int_string(cmd, lane->state.in_flight);
        } else if (action == EMQ_COUNT_DROP) {
            idle[idle_count++] = lane->group;
        }
        bool is_last = i + 1 == cmd->lanes.count;
        if (pair_count > 0 && (is_last || pair_count == 2 * EMQ_LANES_PER_WRITE)) {
            emq_hset(cmd, emq_queue_key(cmd, EMQ_KEY_GACTIVE), pairs, pair_count);
            pair_count = 0;
        }
        if (idle_count > 0 && (is_last || idle_count == EMQ_LANES_PER_WRITE)) {
            emq_hdel_all(cmd, emq_queue_key(cmd, EMQ_KEY_GACTIVE), idle, idle_count);
            idle_count = 0;
        }
    }
}

/* Returns the number of lanes added to the ring. */
static long long write_ring(struct emq_cmd *cmd) {
    RedisModuleString *entering[EMQ_LANES_PER_WRITE];
    size_t batched = 0;
    long long entered = 0;
    remove_from_ring(cmd);
    for (uint32_t i = 0; i < cmd->lanes.count; i++) {
        struct emq_lane_ref *lane = emq_table_at(&cmd->lanes, i);
        int action = (int)emq_plan_lane_update(&lane->state).ring;
        if (action == EMQ_RING_ENTER) {
            entering[batched++] = lane->group;
            entered++;
        }
        if (batched > 0 && (i + 1 == cmd->lanes.count || batched == EMQ_LANES_PER_WRITE)) {
            emq_rpush_all(cmd, emq_queue_key(cmd, EMQ_KEY_RING), entering, batched);
            batched = 0;
        }
    }
    return entered;
}

static void write_registry(struct emq_cmd *cmd) {
    RedisModuleString *added[EMQ_LANES_PER_WRITE];
    uint32_t batched = 0;
    for (uint32_t i = 0; i < cmd->lanes.count; i++) {
        struct emq_lane_ref *lane = emq_table_at(&cmd->lanes, i);
        int action = (int)emq_plan_lane_update(&lane->state).registered;
        if (action == EMQ_REGISTRY_ADD) added[batched++] = lane->group;
        if (action == EMQ_REGISTRY_REMOVE) {
            emq_zrem(cmd, emq_queue_key(cmd, EMQ_KEY_LANES), lane->group);
            if (emq_length(emq_queue_key(cmd, EMQ_KEY_FRESH_NEXT)) > 0)
                emq_srem(cmd, emq_queue_key(cmd, EMQ_KEY_FRESH_NEXT), lane->group);
        }
        if (batched > 0 && (i + 1 == cmd->lanes.count || batched == EMQ_LANES_PER_WRITE)) {
            emq_zadd_all(cmd, emq_queue_key(cmd, EMQ_KEY_LANES), 0, added, batched);
            batched = 0;
        }
    }
}

static long long count_lane_wakeups(struct emq_cmd *cmd) {
    long long wakeups = 0;
    for (uint32_t i = 0; i < cmd->lanes.count; i++) {
        struct emq_lane_ref *lane = emq_table_at(&cmd->lanes, i);
        wakeups += emq_plan_lane_update(&lane->state).wakeups;
    }
    return wakeups;
}

/* Returns the wake-ups owed so that a parked worker learns when lanes return. */
static long long write_limits(struct emq_cmd *cmd) {
    long long wakeups = 0;
    for (uint32_t i = 0; cmd->lane_limits == EMQ_LIMITS_FOUND && i < cmd->lanes.count; i++) {
        struct emq_lane_ref *lane = emq_table_at(&cmd->lanes, i);
        if (emq_flush_lane_limits(cmd, lane)) wakeups++;
    }
    return wakeups;
}

static void push_wakeups(struct emq_cmd *cmd, long long entered, long long wakeups) {
    struct emq_key *wake = emq_queue_key(cmd, EMQ_KEY_WAKE);
    RedisModuleString *values[EMQ_MAX_QUEUED_WAKEUPS + 1];
    size_t count = 0;
    struct emq_wake_plan plan = emq_plan_wakeups(emq_length(wake), entered, wakeups);
    while (count < (size_t)plan.ones) values[count++] = emq_interned[EMQ_ONE];
    if (plan.rest > 0) values[count++] = emq_int_string(cmd, plan.rest);
    if (count > 0) emq_lpush_all(cmd, wake, values, count);
    if (plan.trim) emq_ltrim(cmd, wake, EMQ_MAX_QUEUED_WAKEUPS);
}

void emq_flush_lanes(struct emq_cmd *cmd) {
    if (cmd->lanes.count == 0 && cmd->flat_added == 0 && !cmd->has_queue_limit) return;
    long long wakeups = cmd->flat_added + count_lane_wakeups(cmd);
    write_in_flight(cmd);
    long long entered = write_ring(cmd);
    write_registry(cmd);
    wakeups += write_limits(cmd);
    /* Slots freed below the queue concurrency limit also wake workers, provided that jobs are waiting. */
    long long free_slots = cmd->has_queue_limit ? cmd->free_slots + cmd->leases_ended : 0;
    if (free_slots > cmd->leases_ended) free_slots = cmd->leases_ended;
    if (free_slots > wakeups &&
        (!emq_is_absent(emq_queue_key(cmd, EMQ_KEY_PENDING)) || !emq_is_absent(emq_queue_key(cmd, EMQ_KEY_RING)) ||
         !emq_is_absent(emq_queue_key(cmd, EMQ_KEY_THROTTLED)))) {
        wakeups = free_slots;
    }
    if (entered > 0 || wakeups > 0) push_wakeups(cmd, entered, wakeups);
}
