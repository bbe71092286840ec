/* Commands that lease jobs from the flat set (EMQ.CLAIM, EMQ.CLAIM_MANY) or from the next lane on the ring
 * (EMQ.GCLAIM, EMQ.GWCLAIM, EMQ.GBCLAIM).
 *
 * They drop ghosts and move misplaced jobs to the right lane along the way. Workers use EMQ.TAKE, which serves both
 * sources. */
#include "commands/claim.h"

#include <string.h>

#include "core/memory.h"
#include "core/reply.h"
#include "core/text.h"
#include "policy/interleave.h"
#include "policy/lanes.h"
#include "policy/rotation.h"
#include "queue/heads.h"
#include "queue/lane_state.h"
#include "queue/limits.h"
#include "storage/batch.h"
#include "storage/keys.h"
#include "storage/rows.h"
#include "storage/write.h"
#include "util/min.h"
#include "util/parse.h"

/* ---- EMQ.CLAIM --------------------------------------------------------------------------------------------------- */

struct misplaced_job {
    struct emq_key *row;
    RedisModuleString *id;
    struct emq_lane_ref *lane;
    RedisModuleString *group;
};

struct scan {
    RedisModuleString *ids[EMQ_MAX_CLAIM];
    struct misplaced_job misplaced[EMQ_MAX_CLAIM];
    uint32_t scanned, misplaced_count;
    struct emq_key *row; /* the job to lease, or NULL; its id is the last in `ids` */
    RedisModuleString *payload;
    long long attempt_count;
};

static struct emq_error check_head(struct emq_cmd *cmd, struct scan *scan, RedisModuleString *id) {
    struct emq_error error = EMQ_NO_ERROR;
    struct emq_key *row = emq_open_row(cmd, emq_span_of(id));
    if (row->wrong_type) return emq_corrupt_row_error(id);
    scan->ids[scan->scanned++] = id;
    static const enum emq_interned_id fields[3] = {EMQ_ATTEMPTS, EMQ_GROUP, EMQ_PAYLOAD};
    RedisModuleString *values[3];
    emq_hget3(cmd, row, fields, values);
    RedisModuleString *attempts = values[0], *group = values[1];
    if (attempts == NULL) return error;
    if (group != NULL) {
        scan->misplaced[scan->misplaced_count++] = (struct misplaced_job){row, id, NULL, group};
        return error;
    }
    if (!emq_to_counter(attempts, 0, &scan->attempt_count)) return emq_field_error(row, EMQ_ATTEMPTS);
    scan->row = row;
    scan->payload = values[2];
    return error;
}

static struct emq_error find_first_job(struct emq_cmd *cmd, struct scan *scan, struct emq_key *pending) {
    struct emq_error error = EMQ_NO_ERROR;
    if (emq_length(pending) == 0) return error;
    RedisModule_ZsetFirstInScoreRange(pending->handle, REDISMODULE_NEGATIVE_INFINITE, REDISMODULE_POSITIVE_INFINITE, 0,
                                      0);
    while (scan->scanned < EMQ_MAX_CLAIM && scan->row == NULL && !RedisModule_ZsetRangeEndReached(pending->handle)) {
        double score;
        RedisModuleString *id = emq_own(cmd, RedisModule_ZsetRangeCurrentElement(pending->handle, &score));
        error = check_head(cmd, scan, id);
        if (error.code != EMQ_OK) break;
        RedisModule_ZsetRangeNext(pending->handle);
    }
    RedisModule_ZsetRangeStop(pending->handle);
    return error;
}

static int reply_claim(struct emq_cmd *cmd, struct scan *scan) {
    if (scan->row == NULL) return RedisModule_ReplyWithArray(cmd->ctx, 0);
    RedisModule_ReplyWithArray(cmd->ctx, 3);
    RedisModule_ReplyWithString(cmd->ctx, scan->ids[scan->scanned - 1]);
    if (scan->payload != NULL) {
        RedisModule_ReplyWithString(cmd->ctx, scan->payload);
    } else {
        RedisModule_ReplyWithNull(cmd->ctx);
    }
    return RedisModule_ReplyWithLongLong(cmd->ctx, scan->attempt_count + 1);
}

int emq_claim(struct emq_cmd *cmd) {
    enum { PENDING, ACTIVE, BASE, LEASE };
    struct scan scan;
    scan.scanned = scan.misplaced_count = 0;
    scan.row = NULL;
    scan.payload = NULL;
    long long lease_ms;
    if (!emq_int_arg(cmd, LEASE, "lease_ms", 1, EMQ_MAX_INT, &lease_ms)) return REDISMODULE_OK;
    struct emq_queue_throttle throttle;
    emq_load_queue_throttle(cmd, emq_queue_key(cmd, EMQ_KEY_META), &throttle);
    if (emq_throttle_allows(&throttle.state, 1) == 0) return reply_claim(cmd, &scan);
    struct emq_key *pending = emq_open_arg(cmd, PENDING, EMQ_ZSET, true);
    if (pending->wrong_type) return emq_reply_error(cmd, emq_type_error(pending));
    struct emq_error error = find_first_job(cmd, &scan, pending);
    if (error.code != EMQ_OK) return emq_reply_error(cmd, error);
    struct emq_key *active = emq_open_arg(cmd, ACTIVE, EMQ_ZSET, true);
    if (active->wrong_type) return emq_reply_error(cmd, emq_type_error(active));
    for (uint32_t i = 0; i < scan.misplaced_count; i++) {
        scan.misplaced[i].lane = emq_load_lane(cmd, scan.misplaced[i].group);
        if (scan.misplaced[i].lane->state.corrupt) return emq_reply_error(cmd, scan.misplaced[i].lane->error);
    }
    if (!emq_begin_writes(cmd, 4)) return REDISMODULE_OK;

    for (uint32_t i = 0; i < scan.scanned; i++) emq_zrem(cmd, pending, scan.ids[i]);
    for (uint32_t i = 0; i < scan.misplaced_count; i++) {
        struct misplaced_job *job = &scan.misplaced[i];
        emq_make_ready(cmd, job->row, job->id, job->lane);
    }
    if (scan.misplaced_count > 0) emq_flush_lanes(cmd);
    if (scan.row != NULL)
        emq_lease(cmd, scan.row, active, scan.ids[scan.scanned - 1], scan.attempt_count + 1, lease_ms);
    emq_start_jobs(cmd, &throttle, scan.row != NULL);
    return reply_claim(cmd, &scan);
}

/* ---- EMQ.CLAIM_MANY ---------------------------------------------------------------------------------------------- */

struct claim_batch {
    uint32_t served, scanned;
    struct emq_ready_job jobs[EMQ_MAX_CLAIM];
    RedisModuleString *ids[EMQ_MAX_ROWS];
    struct emq_skipped skipped;
};

static void plan_claim_many(struct emq_cmd *cmd, struct claim_batch *claim, struct emq_key *pending, long long capacity,
                            long long max_reads) {
    if (capacity <= 0 || emq_length(pending) == 0) return;
    RedisModule_ZsetFirstInScoreRange(pending->handle, REDISMODULE_NEGATIVE_INFINITE, REDISMODULE_POSITIVE_INFINITE, 0,
                                      0);
    while (claim->served < capacity && claim->scanned < max_reads &&
           !RedisModule_ZsetRangeEndReached(pending->handle)) {
        double score;
        RedisModuleString *id = emq_own(cmd, RedisModule_ZsetRangeCurrentElement(pending->handle, &score));
        claim->ids[claim->scanned++] = id;
        if (emq_classify_head(cmd, id, NULL, &claim->jobs[claim->served], &claim->skipped) != EMQ_HEAD_NONE)
            claim->served++;
        RedisModule_ZsetRangeNext(pending->handle);
    }
    RedisModule_ZsetRangeStop(pending->handle);
}

static void reply_claim_many(struct emq_cmd *cmd, const struct claim_batch *claim, const struct emq_key *pending) {
    const char *status = claim->served > 0 ? "claimed" : "empty";
    RedisModule_ReplyWithArray(cmd->ctx, 4);
    RedisModule_ReplyWithStringBuffer(cmd->ctx, status, strlen(status));
    RedisModule_ReplyWithLongLong(cmd->ctx, emq_length(pending));
    emq_reply_corrupt_ids(cmd, &claim->skipped);
    RedisModule_ReplyWithArray(cmd->ctx, (long)claim->served);
    for (uint32_t i = 0; i < claim->served; i++) emq_reply_job(cmd, &claim->jobs[i], false);
}

int emq_claim_many(struct emq_cmd *cmd) {
    enum { PENDING, ACTIVE, META, DEAD, BASE, LEASE, SIZE };
    struct claim_batch claim;
    claim.served = claim.scanned = claim.skipped.count = claim.skipped.relocated = 0;
    long long lease_ms, size = 1;
    if (!emq_int_arg(cmd, LEASE, "lease_ms", 1, EMQ_MAX_INT, &lease_ms)) return REDISMODULE_OK;
    if (emq_has_arg(cmd, SIZE) && !emq_int_arg(cmd, SIZE, "size", 1, EMQ_MAX_INT, &size)) return REDISMODULE_OK;
    size = emq_min(size, EMQ_MAX_CAPACITY);
    struct emq_key *meta = emq_open_arg(cmd, META, EMQ_HASH, false);
    if (meta->wrong_type) return emq_reply_error(cmd, emq_type_error(meta));
    if (emq_hget(cmd, meta, emq_interned[EMQ_PAUSED_FIELD]) != NULL) return emq_reply_status(cmd, "paused");
    struct emq_key *active = emq_open_arg(cmd, ACTIVE, EMQ_ZSET, true);
    struct emq_key *pending = emq_open_arg(cmd, PENDING, EMQ_ZSET, true);
    if (active->wrong_type) return emq_reply_error(cmd, emq_type_error(active));
    if (pending->wrong_type) return emq_reply_error(cmd, emq_type_error(pending));
    long long queue_limit = emq_queue_limit(cmd, meta);
    long long capacity = queue_limit > 0 ? emq_min(size, queue_limit - emq_length(active)) : size;
    struct emq_queue_throttle throttle;
    emq_load_queue_throttle(cmd, meta, &throttle);
    capacity = emq_throttle_allows(&throttle.state, capacity);
    /* Read extra ids so that ghosts do not make the set look empty. */
    plan_claim_many(cmd, &claim, pending, capacity, size + EMQ_EXTRA_READS);
    struct emq_error error = emq_plan_skipped(cmd, &claim.skipped);
    if (error.code != EMQ_OK) return emq_reply_error(cmd, error);
    if (!emq_begin_writes(cmd, emq_claim_string_count(claim.served, &claim.skipped))) return REDISMODULE_OK;

    uint32_t first = claim.scanned < EMQ_MAX_BATCH ? claim.scanned : EMQ_MAX_BATCH;
    emq_zrem_all(cmd, pending, claim.ids, first);
    emq_zrem_all(cmd, pending, claim.ids + first, claim.scanned - first);
    emq_lease_all(cmd, active, claim.jobs, claim.served, lease_ms, false);
    emq_start_jobs(cmd, &throttle, claim.served);
    if (claim.skipped.count > 0) {
        emq_move_skipped(cmd, &claim.skipped);
        emq_flush_lanes(cmd);
    }
    reply_claim_many(cmd, &claim, pending);
    return REDISMODULE_OK;
}

/* ---- EMQ.GCLAIM, EMQ.GWCLAIM and EMQ.GBCLAIM --------------------------------------------------------------------- */

#define MAX_RING_READS 100

struct turn {
    struct emq_ready_job jobs[EMQ_MAX_CLAIM];
    struct emq_skipped skipped;
    struct {
        struct emq_lane_ref *lane;
        RedisModuleString *id;
    } removals[EMQ_MAX_CLAIM];
    struct emq_lane_ref *tail[MAX_RING_READS];
    uint32_t served, removal_count, tail_count;
    long long length, popped, reads_left;
    enum { QUOTA_ONE, QUOTA_WEIGHT, QUOTA_SIZE } quota;
    long long size;
    struct emq_key *ring, *weights;
    struct emq_queue_throttle throttle;
    RedisModuleString *reopened[EMQ_MAX_REOPENED];
};

static long long lane_quota(struct emq_cmd *cmd, struct turn *turn, struct emq_lane_ref *lane) {
    long long quota = 1;
    if (turn->quota == QUOTA_SIZE) return turn->size;
    if (turn->quota == QUOTA_WEIGHT && !emq_to_counter(emq_hget(cmd, turn->weights, lane->group), 1, &quota)) quota = 1;
    return quota > 1 ? quota : 1;
}

static long long serve_lane(struct emq_cmd *cmd, struct turn *turn, struct emq_lane_ref *lane, long long max) {
    long long served = 0;
    RedisModuleKey *set = lane->set->handle;
    RedisModule_ZsetFirstInScoreRange(set, REDISMODULE_NEGATIVE_INFINITE, REDISMODULE_POSITIVE_INFINITE, 0, 0);
    while (served < max && turn->reads_left > 0 && !RedisModule_ZsetRangeEndReached(set)) {
        double score;
        RedisModuleString *id = emq_own(cmd, RedisModule_ZsetRangeCurrentElement(set, &score));
        if (emq_classify_head(cmd, id, lane->group, &turn->jobs[turn->served], &turn->skipped) != EMQ_HEAD_NONE) {
            turn->served++;
            served++;
        }
        turn->removals[turn->removal_count].lane = lane;
        turn->removals[turn->removal_count++].id = id;
        turn->reads_left--;
        lane->state.depth--;
        RedisModule_ZsetRangeNext(set);
    }
    RedisModule_ZsetRangeStop(set);
    return served;
}

/* Find the first serviceable lane. Other ring entries are dropped, and corrupt lanes move to the tail. */
static void plan_turn(struct emq_cmd *cmd, struct turn *turn) {
    long long window = emq_min(turn->length, MAX_RING_READS);
    while (turn->served == 0 && turn->reads_left > 0 && turn->popped < window) {
        RedisModuleString *group = emq_ring_entry(cmd, turn->ring, turn->popped);
        if (group == NULL) break;
        turn->popped++;
        struct emq_lane_ref *lane = emq_load_ring_lane(cmd, group);
        if (lane->visited) continue;
        lane->visited = true;
        if (lane->state.corrupt) {
            turn->tail[turn->tail_count++] = lane;
        } else if (emq_is_serviceable(&lane->state)) {
            long long quota = emq_min(lane_quota(cmd, turn, lane), emq_servable_count(&lane->state));
            quota = emq_throttle_allows(&turn->throttle.state, emq_min(quota, EMQ_MAX_CLAIM));
            long long served = serve_lane(cmd, turn, lane, quota);
            if (served > 0) emq_adjust_in_flight(&lane->state, served);
            lane->state.on_ring = emq_is_serviceable(&lane->state);
            if (lane->state.on_ring && served > 0) {
                turn->tail[turn->tail_count++] = lane;
            } else if (lane->state.on_ring) {
                turn->popped--; /* read budget exhausted; the next call continues with this lane */
            }
        }
    }
}

static void rotate_ring(struct emq_cmd *cmd, struct turn *turn) {
    emq_reopen_lanes(cmd, turn->ring);
    if (turn->popped == 0 || (turn->length == 1 && turn->tail_count == 1)) return;
    emq_lpop(cmd, turn->ring, turn->popped);
    for (uint32_t i = 0; i < turn->tail_count; i++) emq_rpush(cmd, turn->ring, turn->tail[i]->group);
}

static int take_turn(struct emq_cmd *cmd, struct turn *turn, long long lease_ms) {
    enum { RING, ACTIVE, META, BASE };
    struct emq_key *meta = emq_open_arg(cmd, META, EMQ_HASH, false);
    if (meta->wrong_type) return emq_reply_error(cmd, emq_type_error(meta));
    if (emq_hget(cmd, meta, emq_interned[EMQ_PAUSED_FIELD]) != NULL) return emq_reply_status(cmd, "paused");
    emq_load_queue_throttle(cmd, meta, &turn->throttle);
    if (emq_throttle_allows(&turn->throttle.state, 1) == 0) return RedisModule_ReplyWithArray(cmd->ctx, 0);
    struct emq_key *active = emq_open_arg(cmd, ACTIVE, EMQ_ZSET, true);
    turn->ring = emq_open_arg(cmd, RING, EMQ_LIST, true);
    if (turn->ring->wrong_type) return emq_reply_error(cmd, emq_type_error(turn->ring));
    if (active->wrong_type) return emq_reply_error(cmd, emq_type_error(active));
    turn->length = emq_length(turn->ring) + emq_plan_reopen(cmd, turn->reopened);
    if (turn->quota == QUOTA_WEIGHT) {
        turn->weights = emq_open_in_queue(cmd, "gweight", EMQ_HASH, false);
    }
    plan_turn(cmd, turn);
    struct emq_error error = emq_plan_skipped(cmd, &turn->skipped);
    if (error.code != EMQ_OK) return emq_reply_error(cmd, error);
    if (!emq_begin_writes(cmd, emq_claim_string_count(turn->served, &turn->skipped))) return REDISMODULE_OK;

    for (uint32_t i = 0; i < turn->removal_count; i++) emq_zrem(cmd, turn->removals[i].lane->set, turn->removals[i].id);
    rotate_ring(cmd, turn);
    emq_lease_all(cmd, active, turn->jobs, turn->served, lease_ms, false);
    emq_start_jobs(cmd, &turn->throttle, turn->served);
    emq_move_skipped(cmd, &turn->skipped);
    emq_flush_lanes(cmd);
    if (turn->quota == QUOTA_ONE) {
        if (turn->served == 0) return RedisModule_ReplyWithArray(cmd->ctx, 0);
        emq_reply_job(cmd, &turn->jobs[0], true);
        return REDISMODULE_OK;
    }
    RedisModule_ReplyWithArray(cmd->ctx, (long)turn->served);
    for (uint32_t i = 0; i < turn->served; i++) emq_reply_job(cmd, &turn->jobs[i], true);
    return REDISMODULE_OK;
}

/* The struct is large, so its arrays are deliberately left uninitialized. */
static void turn_init(struct turn *turn) {
    turn->served = turn->skipped.count = turn->skipped.relocated = turn->removal_count = turn->tail_count = 0;
    turn->length = turn->popped = turn->size = 0;
    turn->reads_left = EMQ_MAX_CLAIM;
    turn->quota = QUOTA_ONE;
    turn->ring = turn->weights = NULL;
}

enum { LEASE_POS = 4, SIZE_POS = 5 };

int emq_gclaim(struct emq_cmd *cmd) {
    struct turn turn;
    long long lease_ms;
    turn_init(&turn);
    if (!emq_int_arg(cmd, LEASE_POS, "lease_ms", 1, EMQ_MAX_INT, &lease_ms)) return REDISMODULE_OK;
    return take_turn(cmd, &turn, lease_ms);
}

int emq_gwclaim(struct emq_cmd *cmd) {
    struct turn turn;
    long long lease_ms;
    turn_init(&turn);
    turn.quota = QUOTA_WEIGHT;
    if (!emq_int_arg(cmd, LEASE_POS, "lease_ms", 1, EMQ_MAX_INT, &lease_ms)) return REDISMODULE_OK;
    return take_turn(cmd, &turn, lease_ms);
}

int emq_gbclaim(struct emq_cmd *cmd) {
    struct turn turn;
    long long lease_ms;
    turn_init(&turn);
    turn.quota = QUOTA_SIZE;
    turn.size = 100;
    if (!emq_int_arg(cmd, LEASE_POS, "lease_ms", 1, EMQ_MAX_INT, &lease_ms)) return REDISMODULE_OK;
    if (emq_has_arg(cmd, SIZE_POS) && !emq_int_arg(cmd, SIZE_POS, "cap", 1, EMQ_MAX_INT, &turn.size)) {
        return REDISMODULE_OK;
    }
    return take_turn(cmd, &turn, lease_ms);
}
