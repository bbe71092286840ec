/* EMQ.PROMOTE makes due jobs ready. EMQ.REAP requeues jobs whose lease expired, or dead-letters them if no attempt
 * is left or they have crashed too often.
 *
 * Both drop ghosts and dead-letter jobs with corrupt data, so one bad job cannot block the queue. */
#include "commands/maintenance.h"

#include <limits.h>

#include "core/context.h"
#include "core/reply.h"
#include "core/string_cache.h"
#include "core/text.h"
#include "policy/lanes.h"
#include "queue/flows.h"
#include "queue/lane_state.h"
#include "queue/watchers.h"
#include "storage/batch.h"
#include "storage/keys.h"
#include "storage/rows.h"
#include "storage/write.h"
#include "util/parse.h"

/* ---- EMQ.PROMOTE ------------------------------------------------------------------------------------------------- */

struct due_job {
    struct emq_key *row;
    struct emq_lane_ref *lane;
    RedisModuleString *id;
};

struct promote_batch {
    RedisModuleString *due[EMQ_MAX_BATCH], *dead[EMQ_MAX_BATCH];
    struct emq_ready_entry flat[EMQ_MAX_BATCH];
    struct due_job ready[EMQ_MAX_BATCH], corrupt[EMQ_MAX_BATCH];
    struct emq_lane_job lane_jobs[EMQ_MAX_BATCH];
    uint32_t due_count, flat_count, lane_job_count, dead_count, ready_count, corrupt_count;
};

static void plan_promotion(struct emq_cmd *cmd, struct promote_batch *batch, RedisModuleString *id) {
    struct emq_key *row = emq_open_row(cmd, emq_span_of(id));
    if (row->wrong_type) {
        batch->dead[batch->dead_count++] = id;
        return;
    }
    if (emq_hget(cmd, row, emq_interned[EMQ_ATTEMPTS]) == NULL) return;
    RedisModuleString *group = emq_hget(cmd, row, emq_interned[EMQ_GROUP]);
    struct due_job job = {row, group != NULL ? emq_load_lane(cmd, group) : NULL, id};
    if (job.lane != NULL && job.lane->state.corrupt) {
        batch->dead[batch->dead_count++] = id;
        batch->corrupt[batch->corrupt_count++] = job;
        return;
    }
    struct emq_ready_entry entry = {id, emq_row_priority(row)};
    if (job.lane == NULL) {
        batch->flat[batch->flat_count++] = entry;
    } else {
        batch->lane_jobs[batch->lane_job_count++] = (struct emq_lane_job){job.lane, entry};
    }
    batch->ready[batch->ready_count++] = job;
}

static void write_promotions(struct emq_cmd *cmd, struct promote_batch *batch, struct emq_key *schedule,
                             struct emq_key *pending) {
    RedisModuleString *pairs[] = {emq_interned[EMQ_STATE], emq_interned[EMQ_PENDING], emq_interned[EMQ_READY_AT],
                                  emq_timestamp_string(cmd, emq_now(cmd))};
    emq_zrem_all(cmd, schedule, batch->due, batch->due_count);
    emq_add_to_ready_set(cmd, pending, batch->flat, batch->flat_count);
    cmd->flat_added = batch->flat_count;
    emq_add_to_lanes(cmd, batch->lane_jobs, batch->lane_job_count);
    for (uint32_t i = 0; i < batch->ready_count; i++) emq_hset(cmd, batch->ready[i].row, pairs, 4);
    if (batch->dead_count > 0) emq_zadd_all(cmd, emq_queue_key(cmd, EMQ_KEY_DEAD), 0, batch->dead, batch->dead_count);
    for (uint32_t i = 0; i < batch->corrupt_count; i++) {
        emq_report_corrupt(cmd, batch->corrupt[i].row);
        emq_mark_corrupt(cmd, batch->corrupt[i].row, batch->corrupt[i].lane->error);
    }
    emq_flush_lanes(cmd);
}

int emq_promote(struct emq_cmd *cmd) {
    enum { SCHEDULE, PENDING, BASE, LIMIT };
    struct promote_batch batch;
    uint32_t limit;
    batch.flat_count = batch.lane_job_count = batch.dead_count = batch.ready_count = batch.corrupt_count = 0;
    if (!emq_limit_arg(cmd, LIMIT, &limit)) return REDISMODULE_OK;
    struct emq_key *schedule = emq_open_arg(cmd, SCHEDULE, EMQ_ZSET, true);
    if (schedule->wrong_type) return emq_reply_error(cmd, emq_type_error(schedule));
    batch.due_count = emq_due_ids(cmd, schedule, emq_now(cmd), limit, batch.due);
    if (batch.due_count == 0) return emq_reply_int(cmd, 0);
    for (uint32_t i = 0; i < batch.due_count; i++) plan_promotion(cmd, &batch, batch.due[i]);
    struct emq_key *pending = emq_open_arg(cmd, PENDING, EMQ_ZSET, true);
    if (batch.flat_count > 0 && pending->wrong_type) return emq_reply_error(cmd, emq_type_error(pending));
    if (batch.dead_count > 0 && emq_queue_key(cmd, EMQ_KEY_DEAD)->wrong_type) {
        return emq_reply_error(cmd, emq_type_error(emq_queue_key(cmd, EMQ_KEY_DEAD)));
    }
    if (!emq_begin_writes(cmd, 2 * (size_t)batch.corrupt_count + 5)) return REDISMODULE_OK;

    write_promotions(cmd, &batch, schedule, pending);
    return emq_reply_int(cmd, batch.due_count);
}

/* ---- EMQ.REAP ---------------------------------------------------------------------------------------------------- */

struct expired_job {
    struct emq_key *row;
    RedisModuleString *id, *attempts;
    struct emq_lane_ref *lane;
    struct emq_error error;
    struct emq_parent *parent;    /* set only if the job dies and has a parent */
    RedisModuleString *uncounted; /* the new value of `unspent`, or NULL to leave it */
    RedisModuleString *crashes;   /* the new crash count, or NULL to leave it */
    bool dies, ignored, at_crash_limit;
};

struct reap_batch {
    RedisModuleString *expired[EMQ_MAX_BATCH], *recovered[EMQ_MAX_BATCH], *dead[EMQ_MAX_BATCH], *ghosts[EMQ_MAX_BATCH];
    struct emq_ready_entry flat[EMQ_MAX_BATCH];
    struct emq_lane_job lane_jobs[EMQ_MAX_BATCH];
    struct expired_job jobs[EMQ_MAX_BATCH];
    struct emq_parent parents[EMQ_MAX_BATCH];
    uint32_t expired_count, recovered_count, dead_count, ghost_count, count, parent_count, flat_count, lane_job_count;
    long long max_attempts;
    long long max_crashes; /* 0 if crashes are not counted */
};

/* Count the expiry as a crash, and return whether that reaches the limit. */
static bool plan_crash(struct emq_cmd *cmd, const struct reap_batch *batch, struct expired_job *job) {
    if (batch->max_crashes == 0) return false;
    long long crashes = emq_next_crash(cmd, job->row);
    job->at_crash_limit = crashes >= batch->max_crashes;
    job->crashes = emq_int_string(cmd, crashes);
    return job->at_crash_limit;
}

static void plan_uncounted(struct emq_cmd *cmd, struct expired_job *job) {
    long long uncounted;
    emq_to_counter(emq_hget(cmd, job->row, emq_interned[EMQ_UNSPENT]), 0, &uncounted);
    job->uncounted = emq_int_string(cmd, uncounted + 1);
}

static bool is_prefetched(struct emq_cmd *cmd, const struct expired_job *job) {
    RedisModuleString *token = emq_hget(cmd, job->row, emq_interned[EMQ_PREFETCHED]);
    return token != NULL && emq_equal(token, job->attempts);
}

static void load_expired_job(struct emq_cmd *cmd, struct reap_batch *batch, struct expired_job *job) {
    enum emq_attempts_left left = EMQ_SOME_LEFT;
    job->error = emq_load_attempts_left(cmd, job->row, job->attempts, batch->max_attempts, &left);
    bool exhausted = false;
    if (job->error.code == EMQ_OK && is_prefetched(cmd, job)) {
        plan_uncounted(cmd, job);
    } else if (job->error.code == EMQ_OK) {
        exhausted = left == EMQ_NONE_LEFT || plan_crash(cmd, batch, job);
    }
    RedisModuleString *group = emq_hget(cmd, job->row, emq_interned[EMQ_GROUP]);
    job->lane = group != NULL ? emq_load_lane(cmd, group) : NULL;
    if (job->lane != NULL && job->error.code == EMQ_OK) job->error = job->lane->error;
    if (exhausted && job->error.code == EMQ_OK) {
        RedisModuleString *parent_id = emq_hget(cmd, job->row, emq_interned[EMQ_PARENT]);
        if (parent_id != NULL) {
            RedisModuleString *queue = emq_hget(cmd, job->row, emq_interned[EMQ_PARENT_QUEUE]);
            job->ignored = emq_equal_cstr(emq_hget(cmd, job->row, emq_interned[EMQ_PARENT_POLICY]), "id");
            job->parent = &batch->parents[batch->parent_count++];
            job->error = emq_load_parent(cmd, parent_id, queue, job->parent);
        }
    }
    job->dies = exhausted || job->error.code != EMQ_OK;
}

static void plan_expiry(struct emq_cmd *cmd, struct reap_batch *batch, RedisModuleString *id) {
    struct emq_key *row = emq_open_row(cmd, emq_span_of(id));
    if (row->wrong_type) {
        batch->dead[batch->dead_count++] = id;
        return;
    }
    RedisModuleString *attempts = emq_hget(cmd, row, emq_interned[EMQ_ATTEMPTS]);
    if (attempts == NULL) {
        batch->ghosts[batch->ghost_count++] = id;
        return;
    }
    struct expired_job *job = &batch->jobs[batch->count++];
    *job = (struct expired_job){.row = row, .id = id, .attempts = attempts};
    load_expired_job(cmd, batch, job);
    if (job->dies) {
        batch->dead[batch->dead_count++] = id;
    } else {
        batch->recovered[batch->recovered_count++] = id;
        struct emq_ready_entry entry = {id, emq_row_priority(row)};
        if (job->lane == NULL) {
            batch->flat[batch->flat_count++] = entry;
        } else {
            batch->lane_jobs[batch->lane_job_count++] = (struct emq_lane_job){job->lane, entry};
        }
    }
}

static void dead_letter(struct emq_cmd *cmd, struct expired_job *job) {
    struct emq_span cause =
        job->at_crash_limit ? emq_literal(", and the crash limit is reached") : emq_literal(", and no attempt is left");
    struct emq_span parts[] = {emq_literal("lease lapsed on attempt "), emq_span_of(job->attempts), cause};
    RedisModuleString *reason = emq_join(cmd, parts, 3, "", 0);
    RedisModuleString *pairs[] = {emq_interned[EMQ_LAST_ERROR], reason,
                                  emq_interned[EMQ_STATE],      emq_interned[EMQ_DEAD],
                                  emq_interned[EMQ_DIED_AT],    emq_timestamp_string(cmd, emq_now(cmd))};
    emq_hset(cmd, job->row, pairs, sizeof pairs / sizeof *pairs);
    if (job->parent != NULL) emq_child_died(cmd, job->parent, job->id, job->ignored, reason);
    emq_notify_dead(cmd, job->row, job->id, reason);
}

/* Store the job's extra fields in `pairs`, which needs room for four strings, and return how many were stored. */
static size_t extra_pairs(const struct expired_job *job, RedisModuleString **pairs) {
    size_t count = 0;
    if (job->uncounted != NULL) {
        pairs[count++] = emq_interned[EMQ_UNSPENT];
        pairs[count++] = job->uncounted;
    }
    if (job->crashes != NULL) {
        pairs[count++] = emq_interned[EMQ_CRASHES];
        pairs[count++] = job->crashes;
    }
    return count;
}

static void requeue_all(struct emq_cmd *cmd, struct reap_batch *batch) {
    if (batch->flat_count > 0)
        emq_add_to_ready_set(cmd, emq_queue_key(cmd, EMQ_KEY_PENDING), batch->flat, batch->flat_count);
    cmd->flat_added = batch->flat_count;
    emq_add_to_lanes(cmd, batch->lane_jobs, batch->lane_job_count);
    for (uint32_t i = 0; i < batch->count; i++) {
        struct expired_job *job = &batch->jobs[i];
        RedisModuleString *pairs[6] = {emq_interned[EMQ_STATE], emq_interned[EMQ_PENDING]};
        if (!job->dies) emq_hset(cmd, job->row, pairs, 2 + extra_pairs(job, pairs + 2));
    }
}

/* Returns the number of jobs to add to the failure metric. */
static long long write_expiries(struct emq_cmd *cmd, struct reap_batch *batch, struct emq_key *active) {
    long long failures = 0;
    emq_zrem_all(cmd, active, batch->expired, batch->expired_count);
    if (batch->dead_count > 0) emq_zadd_all(cmd, emq_queue_key(cmd, EMQ_KEY_DEAD), 0, batch->dead, batch->dead_count);
    /* A dead child can move its parent, which may be in this batch. In that case, handle the jobs in order. */
    bool in_bulk = batch->parent_count == 0;
    if (in_bulk) requeue_all(cmd, batch);
    for (uint32_t i = 0; i < batch->count; i++) {
        struct expired_job *job = &batch->jobs[i];
        if (job->lane != NULL) emq_adjust_in_flight(&job->lane->state, -1);
        if (job->error.code != EMQ_OK) {
            emq_report_corrupt(cmd, job->row);
            emq_mark_corrupt(cmd, job->row, job->error);
        } else if (job->dies) {
            dead_letter(cmd, job);
            failures++;
        } else if (!in_bulk) {
            RedisModuleString *pairs[4];
            size_t count = extra_pairs(job, pairs);
            emq_make_ready(cmd, job->row, job->id, job->lane);
            if (count > 0) emq_hset(cmd, job->row, pairs, count);
        }
    }
    cmd->leases_ended = batch->expired_count;
    return failures;
}

static int reply_reaped(struct emq_cmd *cmd, struct reap_batch *batch, bool with_ids) {
    if (!with_ids) return emq_reply_int(cmd, batch->expired_count);
    RedisModule_ReplyWithArray(cmd->ctx, 5);
    RedisModule_ReplyWithStringBuffer(cmd->ctx, "reaped", 6);
    emq_reply_int(cmd, batch->expired_count);
    emq_reply_ids(cmd, batch->recovered, batch->recovered_count);
    emq_reply_ids(cmd, batch->dead, batch->dead_count);
    return emq_reply_ids(cmd, batch->ghosts, batch->ghost_count);
}

int emq_reap(struct emq_cmd *cmd) {
    enum { ACTIVE, PENDING, BASE, LIMIT, MAX_ATTEMPTS, REPLY_FORMAT, UNUSED_ARG, MAX_CRASHES };
    struct reap_batch batch;
    struct emq_error counter_error = EMQ_NO_ERROR;
    long long counter = 0;
    uint32_t limit;
    batch.recovered_count = batch.dead_count = batch.ghost_count = batch.count = batch.parent_count = batch.flat_count =
        batch.lane_job_count = 0;
    batch.max_attempts = LLONG_MAX; /* unlimited by default */
    batch.max_crashes = 0;
    if (!emq_limit_arg(cmd, LIMIT, &limit)) return REDISMODULE_OK;
    if (emq_has_arg(cmd, MAX_ATTEMPTS) &&
        !emq_int_arg(cmd, MAX_ATTEMPTS, "max_attempts", 0, EMQ_MAX_INT, &batch.max_attempts)) {
        return REDISMODULE_OK;
    }
    if (emq_has_arg(cmd, MAX_CRASHES) &&
        !emq_int_arg(cmd, MAX_CRASHES, "max_crashes", 1, EMQ_MAX_INT, &batch.max_crashes)) {
        return REDISMODULE_OK;
    }
    struct emq_key *active = emq_open_arg(cmd, ACTIVE, EMQ_ZSET, true);
    if (active->wrong_type) return emq_reply_error(cmd, emq_type_error(active));
    batch.expired_count = emq_due_ids(cmd, active, emq_now(cmd), limit, batch.expired);
    for (uint32_t i = 0; i < batch.expired_count; i++) plan_expiry(cmd, &batch, batch.expired[i]);
    if (batch.flat_count > 0 && emq_queue_key(cmd, EMQ_KEY_PENDING)->wrong_type) {
        return emq_reply_error(cmd, emq_type_error(emq_queue_key(cmd, EMQ_KEY_PENDING)));
    }
    if (batch.dead_count > 0) {
        if (emq_queue_key(cmd, EMQ_KEY_DEAD)->wrong_type)
            return emq_reply_error(cmd, emq_type_error(emq_queue_key(cmd, EMQ_KEY_DEAD)));
        counter_error = emq_load_counter(cmd, emq_queue_key(cmd, EMQ_KEY_FAILED), emq_interned[EMQ_COUNT], &counter);
    }
    emq_load_free_slots(cmd, active); /* a corrupt wake list does not fail the batch */
    if (!emq_begin_writes(cmd, 18 * (size_t)batch.dead_count + 8)) return REDISMODULE_OK;

    long long failures = write_expiries(cmd, &batch, active);
    if (failures > 0 && counter_error.code == EMQ_OK) {
        emq_hincr(cmd, emq_queue_key(cmd, EMQ_KEY_FAILED), emq_interned[EMQ_COUNT], counter, failures);
    }
    emq_flush_lanes(cmd);
    return reply_reaped(cmd, &batch, cmd->argc > REPLY_FORMAT && emq_equal_cstr(cmd->argv[REPLY_FORMAT], "ids"));
}
