/* The write phase and the reply of EMQ.TAKE. */
#include "commands/take_write.h"

#include <string.h>

#include "core/context.h"
#include "core/reply.h"
#include "core/text.h"
#include "core/types.h"
#include "policy/lanes.h"
#include "policy/parking.h"
#include "policy/rotation.h"
#include "queue/heads.h"
#include "queue/lane_state.h"
#include "queue/limits.h"
#include "storage/batch.h"
#include "storage/keys.h"
#include "storage/write.h"

static void remove_from_set(struct take *take, struct take_cursor *cursor) {
    RedisModuleString *ids[EMQ_MAX_BATCH];
    uint32_t count = 0;
    for (uint32_t i = cursor->first; i != END_OF_LIST; i = take->removals[i].next) {
        if (count == EMQ_MAX_BATCH) {
            emq_zrem_all(take->cmd, cursor->set, ids, count);
            count = 0;
        }
        ids[count++] = take->removals[i].id;
    }
    if (count > 0) emq_zrem_all(take->cmd, cursor->set, ids, count);
}

static struct take_cursor *take_cursor_of(struct emq_lane_cursor *cursor) { return cursor->interleaver.context; }

/* A ring with a single lane does not change. */
static void rotate_ring(struct take *take) {
    struct emq_rotation *rotation = &take->rotation;
    RedisModuleString *groups[EMQ_MAX_WINDOW + 1];
    emq_reopen_lanes(take->cmd, take->ring);
    if (rotation->popped == 0 || (rotation->length == 1 && rotation->tail_count == 1)) return;
    emq_lpop(take->cmd, take->ring, rotation->popped);
    for (uint32_t i = 0; i < rotation->tail_count; i++) groups[i] = take_cursor_of(rotation->tail[i])->group;
    emq_rpush_all(take->cmd, take->ring, groups, rotation->tail_count);
}

/* The module API has no set functions. The command may delete the key, so close the handle around it. */
static void update_fresh_next(struct take *take, const char *command, RedisModuleString **members, size_t count) {
    struct emq_key *set = take->fresh_next_key;
    if (count == 0) return;
    if (set->handle != NULL) RedisModule_CloseKey(set->handle);
    RedisModuleCallReply *reply = RedisModule_Call(take->cmd->ctx, command, "!sv", set->name, members, count);
    if (reply != NULL) RedisModule_FreeCallReply(reply);
    set->handle = RedisModule_OpenKey(take->cmd->ctx, set->name, REDISMODULE_READ);
}

/* Update the `fresh_next` set for the lanes whose flag changed. The flat set comes last. */
static void save_fresh_next(struct take *take) {
    RedisModuleString *added[EMQ_MAX_WINDOW + 1], *removed[EMQ_MAX_WINDOW + 1];
    size_t added_count = 0, removed_count = 0;
    for (uint32_t i = 0; i <= take->visited; i++) {
        struct take_cursor *cursor = i < take->visited ? take_cursor_at(take, i) : &take->flat;
        bool fresh_next = cursor->base.interleaver.fresh_next && cursor->base.lane->depth > 0;
        if (fresh_next == cursor->was_fresh_next || cursor->base.lane->corrupt) continue;
        RedisModuleString *name = cursor->group != NULL ? cursor->group : emq_interned[EMQ_EMPTY];
        if (fresh_next) {
            added[added_count++] = name;
        } else {
            removed[removed_count++] = name;
        }
    }
    update_fresh_next(take, "SADD", added, added_count);
    update_fresh_next(take, "SREM", removed, removed_count);
}

/* The flat set's position is stored while it has jobs, even if the ring becomes empty, so that a new lane queues
 * behind it. Queues that never use lanes store nothing. */
static void save_rotation(struct take *take) {
    struct emq_cmd *cmd = take->cmd;
    struct emq_rotation *rotation = &take->rotation;
    struct emq_lane_cursor *unfinished = rotation->unfinished;
    bool store_flat_pos = take->flat_lane.depth > 0 && (rotation->length > 0 || take->stored[FIELD_FLAT] != NULL);
    RedisModuleString *values[FIELD_COUNT] = {
        [FIELD_FLAT] = store_flat_pos ? emq_int_string(cmd, rotation->next_flat_pos) : NULL,
        [FIELD_TURN] = unfinished != NULL ? take_cursor_of(unfinished)->group : NULL,
        [FIELD_LEFT] = unfinished != NULL ? emq_int_string(cmd, rotation->unfinished_quota) : NULL,
    };
    for (int field = 0; field < FIELD_COUNT; field++) {
        if (values[field] != NULL && !emq_equal(values[field], take->stored[field])) {
            RedisModuleString *pair[] = {take_field_name(take, field), values[field]};
            emq_hset(cmd, take->rotation_key, pair, 2);
        } else if (values[field] == NULL && take->stored[field] != NULL) {
            emq_hdel(cmd, take->rotation_key, take_field_name(take, field));
        }
    }
}

static void write_jobs(struct take *take) {
    struct emq_cmd *cmd = take->cmd;
    save_fresh_next(take);
    for (uint32_t i = 0; i < take->visited; i++) remove_from_set(take, take_cursor_at(take, i));
    remove_from_set(take, &take->flat);
    rotate_ring(take);
    save_rotation(take);
    emq_lease_all(cmd, take->active, take->jobs, take->served, take->lease_ms, take->is_prefetch);
    emq_start_jobs(cmd, &take->throttle, take->served);
    emq_flush_lanes(cmd);
}

/* A lower bound: the flat set, one job per ring entry, and the exact count for lanes that were served. */
static long long min_jobs_left(const struct take *take) {
    long long left = take->flat_left + take->ring_left;
    for (uint32_t i = 0; i < take->visited; i++) {
        const struct emq_lane_cursor *cursor = &take_cursor_at(take, i)->base;
        if (cursor->served > 0 && emq_is_serviceable(cursor->lane)) left += emq_servable_count(cursor->lane) - 1;
    }
    return left;
}

/* Split the remaining count over two wake-ups, so that they fan out exponentially while the list stays short. An
 * existing wake-up means that no worker is parked. */
static void forward_wakeups(struct take *take) {
    if (take->wakeups.len == 0 || emq_length(take->wake) > 0) return;
    long long rest = emq_wakeups_to_forward(take->wakeups, take->served, min_jobs_left(take)), half = rest / 2;
    if (rest > 0) emq_lpush(take->cmd, take->wake, emq_int_string(take->cmd, rest - half));
    if (half > 0) emq_lpush(take->cmd, take->wake, emq_int_string(take->cmd, half));
}

static void write_watch(struct take *take) {
    enum { GRACE_MS = 1000 };
    struct emq_cmd *cmd = take->cmd;
    struct emq_span until = emq_span_of(emq_int_string(cmd, take->parking.until_ms));
    struct emq_span parts[] = {take->timekeeper, until};
    emq_set_until(cmd, take->watch, emq_span_of(emq_join(cmd, parts, 2, " ", 1)), take->parking.until_ms + GRACE_MS);
}

int take_reply(struct take *take) {
    RedisModuleCtx *ctx = take->cmd->ctx;
    bool more = take_has_more(take);
    const char *status = take->capacity <= 0 ? "full" : take->served > 0 ? "taken" : "empty";
    RedisModule_ReplyWithArray(ctx, 6);
    RedisModule_ReplyWithStringBuffer(ctx, status, strlen(status));
    RedisModule_ReplyWithLongLong(ctx, more);
    RedisModule_ReplyWithLongLong(ctx, more ? 0 : take->parking.due);
    RedisModule_ReplyWithLongLong(ctx, more ? 0 : take->parking.wait_ms);
    RedisModule_ReplyWithArray(ctx, 0); /* the ids that were dead-lettered */
    RedisModule_ReplyWithArray(ctx, (long)take->served);
    for (uint32_t i = 0; i < take->served; i++) emq_reply_job(take->cmd, &take->jobs[i]);
    return REDISMODULE_OK;
}

void take_write(struct take *take) {
    if (take->capacity > 0) write_jobs(take);
    if (take_has_more(take)) {
        forward_wakeups(take);
    } else {
        emq_delete(take->cmd, take->wake);
        if (take_plan_opening_wait(take)) emq_lpush(take->cmd, take->wake, emq_interned[EMQ_ONE]);
        if (take->parking.watches) write_watch(take);
    }
}
