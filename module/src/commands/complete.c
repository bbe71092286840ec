/* EMQ.COMPLETE_RECORDED: acknowledge successful jobs.
 *
 * The fencing token must match, and the job must be either leased, or reaped but not yet claimed again. */
#include "commands/complete.h"

#include "core/context.h"
#include "core/reply.h"
#include "core/string_cache.h"
#include "core/text.h"
#include "policy/lanes.h"
#include "queue/history.h"
#include "queue/lane_state.h"
#include "queue/watchers.h"
#include "storage/batch.h"
#include "storage/keys.h"
#include "storage/rows.h"
#include "storage/write.h"
#include "util/parse.h"

static struct emq_key *open_result(struct emq_cmd *cmd, const struct emq_key *row) {
    struct emq_span parts[] = {row->entry.name, emq_literal(":result")};
    return emq_open(cmd, emq_join(cmd, parts, 2, "", 0), EMQ_HASH, true);
}

static void store_result(struct emq_cmd *cmd, struct emq_key *result_key, RedisModuleString *attempts,
                         RedisModuleString *result, long long ttl_ms) {
    RedisModuleString *pairs[] = {emq_interned[EMQ_RESULT],       result,
                                  emq_interned[EMQ_ATTEMPTS],     attempts,
                                  emq_interned[EMQ_COMPLETED_AT], emq_timestamp_string(cmd, emq_now(cmd))};
    emq_delete(cmd, result_key);
    emq_hset(cmd, result_key, pairs, 6);
    emq_expire(cmd, result_key, ttl_ms);
}

enum { ACTIVE, BASE, RECEIPT_TTL, MAX_JOBS, MAX_BYTES, MAX_AGE, RECORDS, JOBS };
enum { ID, TOKEN, RESULT_TTL, RESULT, ARGS_PER_JOB }; /* relative to each job */

enum verdict { COMPLETED, GONE, STALE };

struct completion {
    struct emq_key *row, *result_key; /* result_key is NULL if no result is stored */
    struct emq_lane_ref *lane;
    RedisModuleString **args, *attempts, *watchers;
    long long ttl_ms;
    bool duplicate, leased, has_parent;
    enum verdict verdict;
};

struct batch {
    struct completion jobs[EMQ_MAX_BATCH];
    RedisModuleString *leases[EMQ_MAX_BATCH];
    struct emq_key *rows[EMQ_MAX_BATCH]; /* of completed jobs */
    uint32_t count, leased, completed;
    struct emq_key *active;
};

static bool was_completed(const struct batch *batch, uint32_t pos) {
    const struct emq_key *row = batch->jobs[pos].row;
    if (!batch->jobs[pos].duplicate) return false;
    for (uint32_t i = 0; i < pos; i++) {
        if (batch->jobs[i].row == row && batch->jobs[i].verdict == COMPLETED) return true;
    }
    return false;
}

static enum verdict check_completion(struct emq_cmd *cmd, struct batch *batch, uint32_t pos) {
    struct completion *completion = &batch->jobs[pos];
    struct emq_key *row = completion->row;
    double score;
    static const enum emq_interned_id fields[4] = {EMQ_ATTEMPTS, EMQ_GROUP, EMQ_PARENT, EMQ_WATCHERS};
    RedisModuleString *values[4];
    emq_hget4(cmd, row, fields, values);
    RedisModuleString *group = values[1];
    completion->attempts = values[0];
    completion->has_parent = values[2] != NULL;
    completion->watchers = values[3];
    if (completion->attempts == NULL || was_completed(batch, pos)) return GONE;
    if (!emq_token_matches(cmd, row, completion->attempts, completion->args[TOKEN])) return STALE;
    completion->lane = group != NULL ? emq_load_lane(cmd, group) : NULL;
    completion->leased = emq_zscore(batch->active, *completion->args, &score);
    if (!completion->leased) {
        struct emq_key *ready = completion->lane != NULL ? completion->lane->set : emq_queue_key(cmd, EMQ_KEY_PENDING);
        if (!emq_zscore(ready, *completion->args, &score)) return STALE;
    }
    return COMPLETED;
}

static void update_ready_set(struct emq_cmd *cmd, struct completion *completion) {
    if (completion->leased) {
        if (completion->lane != NULL) emq_decrement_in_flight(&completion->lane->state);
    } else if (completion->lane != NULL) {
        emq_remove_from_lane(cmd, completion->lane, *completion->args);
    } else {
        emq_zrem(cmd, emq_queue_key(cmd, EMQ_KEY_PENDING), *completion->args);
    }
}

static void publish_result(struct emq_cmd *cmd, struct completion *completion) {
    RedisModuleString *id = *completion->args, *result = completion->args[RESULT];
    if (completion->result_key != NULL)
        store_result(cmd, completion->result_key, completion->attempts, result, completion->ttl_ms);
    struct emq_job_event event = {id, completion->attempts, result};
    emq_notify_watchers(cmd, completion->watchers, &event);
}

static void write_batch(struct emq_cmd *cmd, struct batch *batch) {
    emq_zrem_all(cmd, batch->active, batch->leases, batch->leased);
    cmd->leases_ended = batch->leased;
    emq_delete_jobs(cmd, batch->rows, batch->completed);
    for (uint32_t i = 0; i < batch->count; i++) {
        if (batch->jobs[i].verdict == COMPLETED) update_ready_set(cmd, &batch->jobs[i]);
    }
    for (uint32_t i = 0; i < batch->count; i++) {
        if (batch->jobs[i].verdict == COMPLETED) publish_result(cmd, &batch->jobs[i]);
    }
}

/* Replies and returns false if the call is rejected or declined. */
static bool plan_batch(struct emq_cmd *cmd, struct batch *batch) {
    /* Open all rows first, so that `duplicate` can only mean a repeated id. */
    for (uint32_t pos = 0; pos < batch->count; pos++) {
        struct completion *completion = &batch->jobs[pos];
        *completion = (struct completion){.args = cmd->argv + JOBS + (size_t)pos * ARGS_PER_JOB};
        completion->row = emq_batch_row(cmd, JOBS + (int)pos * ARGS_PER_JOB, true, &completion->duplicate);
    }
    for (uint32_t pos = 0; pos < batch->count; pos++) {
        struct completion *completion = &batch->jobs[pos];
        int ttl_pos = JOBS + (int)pos * ARGS_PER_JOB + RESULT_TTL;
        if (emq_has_arg(cmd, ttl_pos) &&
            !emq_int_arg(cmd, ttl_pos, "result_ttl_ms", 0, EMQ_MAX_INT, &completion->ttl_ms)) {
            return false;
        }
        completion->verdict = check_completion(cmd, batch, pos);
        if (completion->verdict == COMPLETED && completion->has_parent) {
            emq_decline(cmd, "a job has a parent");
            return false;
        }
        if (completion->verdict == COMPLETED && completion->ttl_ms > 0) {
            completion->result_key = open_result(cmd, completion->row);
        }
        if (completion->verdict != COMPLETED) continue;
        batch->rows[batch->completed++] = completion->row;
        if (completion->leased) batch->leases[batch->leased++] = *completion->args;
    }
    return true;
}

static int reply_verdicts(struct emq_cmd *cmd, const struct batch *batch) {
    static const struct emq_span names[] = {
        [COMPLETED] = {"completed", 9}, [GONE] = {"gone", 4}, [STALE] = {"stale", 5}};
    RedisModule_ReplyWithArray(cmd->ctx, (long)batch->count);
    for (uint32_t i = 0; i < batch->count; i++) {
        struct emq_span name = names[batch->jobs[i].verdict];
        RedisModule_ReplyWithStringBuffer(cmd->ctx, name.ptr, name.len);
    }
    return REDISMODULE_OK;
}

/* Replies and returns false if the call is rejected. */
static bool complete_batch(struct emq_cmd *cmd, struct batch *batch) {
    batch->leased = batch->completed = 0;
    if (!emq_batch_count(cmd, JOBS, ARGS_PER_JOB, &batch->count)) return false;
    struct emq_key *active = batch->active = emq_open_arg(cmd, ACTIVE, EMQ_ZSET, true);
    emq_load_free_slots(cmd, active);
    if (!plan_batch(cmd, batch)) return false;
    struct emq_key *metrics = emq_queue_key(cmd, EMQ_KEY_COMPLETED);
    long long counter;
    emq_load_counter(cmd, metrics, emq_interned[EMQ_COUNT], &counter);
    if (!emq_begin_writes(cmd, 2 * (size_t)batch->completed + 8)) return false;
    if (batch->completed == 0) return true;

    write_batch(cmd, batch);
    emq_hincr(cmd, metrics, emq_interned[EMQ_COUNT], counter, batch->completed);
    emq_flush_lanes(cmd);
    return true;
}

static bool decline_if_history_is_limited(struct emq_cmd *cmd) {
    RedisModuleString *limits = emq_hget(cmd, emq_queue_key(cmd, EMQ_KEY_RETENTION), emq_interned[EMQ_HISTORY]);
    if (!emq_has_arg(cmd, RECORDS) || limits == NULL || emq_span_of(limits).len == 0) return false;
    emq_decline(cmd, "a policy limits the history");
    return true;
}

int emq_complete_recorded(struct emq_cmd *cmd) {
    struct batch batch;
    struct emq_history_limits limits;
    long long receipt_ttl_ms;
    if (!emq_int_arg(cmd, RECEIPT_TTL, "receipt_ttl_ms", 0, EMQ_MAX_INT, &receipt_ttl_ms) ||
        !emq_int_arg(cmd, MAX_JOBS, "max_jobs", 1, EMQ_MAX_INT, &limits.max_jobs) ||
        !emq_int_arg(cmd, MAX_BYTES, "max_bytes", 1, EMQ_MAX_INT, &limits.max_bytes) ||
        !emq_int_arg(cmd, MAX_AGE, "max_age_ms", 1, EMQ_MAX_INT, &limits.max_age_ms) ||
        decline_if_history_is_limited(cmd) || !complete_batch(cmd, &batch)) {
        return REDISMODULE_OK;
    }
    struct emq_completed_job jobs[EMQ_MAX_BATCH];
    uint32_t count = 0;
    for (uint32_t i = 0; i < batch.count; i++) {
        const struct completion *job = &batch.jobs[i];
        if (job->verdict != COMPLETED) continue;
        jobs[count++] =
            (struct emq_completed_job){emq_span_of(job->args[ID]), emq_span_of(job->attempts), job->ttl_ms > 0};
    }
    if (count > 0 && receipt_ttl_ms > 0) emq_add_receipts(cmd, jobs, count, receipt_ttl_ms);
    if (count > 0 && emq_has_arg(cmd, RECORDS)) emq_append_history(cmd, jobs, count, cmd->argv[RECORDS], limits);
    return reply_verdicts(cmd, &batch);
}
