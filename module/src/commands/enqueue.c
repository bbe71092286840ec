/* EMQ.ENQUEUE, EMQ.GENQUEUE and EMQ.ENQUEUE_MANY: add jobs that are ready to run.
 *
 * Enqueuing an existing id does nothing. A row without an `attempts` field is not a job and is replaced. */
#include "commands/enqueue.h"

#include <stdio.h>
#include <string.h>

#include "access/validate.h"
#include "core/context.h"
#include "core/reply.h"
#include "core/text.h"
#include "queue/lane_state.h"
#include "storage/batch.h"
#include "storage/keys.h"
#include "storage/rows.h"
#include "storage/write.h"
#include "util/parse.h"

static int reply_bad_id(struct emq_cmd *cmd, struct emq_span id) {
    char text[256];
    int len = (int)(id.len < 160 ? id.len : 160);
    snprintf(text, sizeof text, "EMQKIND %.*s does not begin with JOB", len, id.ptr);
    return emq_reply_error_text(cmd, text);
}

/* Parse an optional priority argument. Replies and returns false if it is invalid. */
static bool priority_arg(struct emq_cmd *cmd, int pos, int *priority) {
    *priority = 0;
    if (!emq_has_arg(cmd, pos) || emq_parse_priority(emq_arg(cmd, pos), priority)) return true;
    emq_reply_error_text(cmd, "ERR priority must be an integer from -100 to 100");
    return false;
}

/* Validate the job and parse max_attempts (0 if not given). Replies and returns false if the job is invalid or
 * already exists. */
static bool check_new_job(struct emq_cmd *cmd, struct emq_key *row, RedisModuleString *id, int max_attempts_pos,
                          long long *max_attempts) {
    struct emq_span text = emq_span_of(id);
    *max_attempts = 0;
    if (text.len < 3 || memcmp(text.ptr, "JOB", 3) != 0) {
        reply_bad_id(cmd, text);
        return false;
    }
    if (!emq_is_absent(row) && emq_hget(cmd, row, emq_interned[EMQ_ATTEMPTS]) != NULL) {
        emq_reply_int(cmd, 0);
        return false;
    }
    return !emq_has_arg(cmd, max_attempts_pos) ||
           emq_int_arg(cmd, max_attempts_pos, "max_attempts", 1, EMQ_MAX_COUNTER, max_attempts);
}

static void create_row(struct emq_cmd *cmd, struct emq_key *row, RedisModuleString *payload, RedisModuleString *group,
                       long long max_attempts, int priority) {
    /* The payload goes first: a large value converts the hash's encoding, which is cheapest while it is empty. */
    RedisModuleString *pairs[12] = {emq_interned[EMQ_PAYLOAD],  payload,
                                    emq_interned[EMQ_STATE],    emq_interned[EMQ_PENDING],
                                    emq_interned[EMQ_ATTEMPTS], emq_interned[EMQ_ZERO]};
    size_t count = 6;
    if (group != NULL) {
        pairs[count++] = emq_interned[EMQ_GROUP];
        pairs[count++] = group;
    }
    if (max_attempts > 0) {
        pairs[count++] = emq_interned[EMQ_MAX_ATTEMPTS];
        pairs[count++] = emq_int_string(cmd, max_attempts);
    }
    if (priority != 0) {
        pairs[count++] = emq_interned[EMQ_PRIORITY];
        pairs[count++] = emq_priority_string(priority);
    }
    emq_delete(cmd, row); /* a leftover row without `attempts` */
    emq_hset(cmd, row, pairs, count);
}

/* Only the scripts enforce backlog limits and recognize the late copy of a resent job. */
static bool decline_if_needed(struct emq_cmd *cmd) {
    return emq_decline_if_exists(cmd, EMQ_KEY_BACKLOG, "backlog") ||
           emq_decline_if_exists(cmd, EMQ_KEY_RESENT, "resent");
}

int emq_enqueue(struct emq_cmd *cmd) {
    enum { JOB, PENDING, WAKE, ID, PAYLOAD, MAX_ATTEMPTS, PRIORITY };
    if (decline_if_needed(cmd)) return REDISMODULE_OK;
    RedisModuleString *id = cmd->argv[ID];
    long long max_attempts;
    int priority;
    struct emq_key *row = emq_open_arg(cmd, JOB, EMQ_HASH, true);
    struct emq_key *wake = emq_open_arg(cmd, WAKE, EMQ_LIST, true);
    if (!check_new_job(cmd, row, id, MAX_ATTEMPTS, &max_attempts)) return REDISMODULE_OK;
    if (!priority_arg(cmd, PRIORITY, &priority)) return REDISMODULE_OK;
    struct emq_key *pending = emq_open_arg(cmd, PENDING, EMQ_ZSET, true);
    if (!emq_begin_writes(cmd, 2)) return REDISMODULE_OK;

    bool wake_was_empty = emq_length(wake) == 0;
    emq_zadd(cmd, pending, -priority, id);
    create_row(cmd, row, cmd->argv[PAYLOAD], NULL, max_attempts, priority);
    if (wake_was_empty) emq_lpush(cmd, wake, emq_interned[EMQ_ONE]);
    return emq_reply_int(cmd, 1);
}

int emq_genqueue(struct emq_cmd *cmd) {
    enum { JOB, LANE, RING, PAUSED, GLIMIT, GACTIVE, WAKE, LANES, ID, PAYLOAD, GROUP, MAX_ATTEMPTS, PRIORITY };
    if (decline_if_needed(cmd)) return REDISMODULE_OK;
    RedisModuleString *id = cmd->argv[ID];
    long long max_attempts;
    int priority;
    struct emq_key *row = emq_open_arg(cmd, JOB, EMQ_HASH, true);
    if (!check_new_job(cmd, row, id, MAX_ATTEMPTS, &max_attempts)) return REDISMODULE_OK;
    if (!priority_arg(cmd, PRIORITY, &priority)) return REDISMODULE_OK;
    struct emq_lane_ref *lane = emq_load_lane(cmd, cmd->argv[GROUP]);
    if (!emq_begin_writes(cmd, 4)) return REDISMODULE_OK;

    emq_add_to_lane(cmd, lane, id, priority);
    create_row(cmd, row, cmd->argv[PAYLOAD], cmd->argv[GROUP], max_attempts, priority);
    emq_flush_lanes(cmd);
    return emq_reply_int(cmd, 1);
}

/* ---- EMQ.ENQUEUE_MANY -------------------------------------------------------------------------------------------- */

enum { PENDING, BASE, JOBS, PAYLOAD = 1, MAX_ATTEMPTS, GROUP, PRIORITY, ARGS_PER_JOB };

struct new_job {
    struct emq_key *row;
    struct emq_lane_ref *lane;
    RedisModuleString **args;
    int priority;
};

struct enqueue_batch {
    struct new_job new_jobs[EMQ_MAX_BATCH];
    struct emq_ready_entry flat[EMQ_MAX_BATCH];
    struct emq_lane_job lane_jobs[EMQ_MAX_BATCH];
    bool is_new[EMQ_MAX_BATCH];
    uint32_t count, new_count, flat_count, lane_job_count;
};

static void reply_bad_batch_id(struct emq_cmd *cmd, struct emq_span id) {
    char text[256];
    int len = (int)(id.len < 160 ? id.len : 160);
    snprintf(text, sizeof text, "EMQKIND %.*s is not a job id", len, id.ptr);
    emq_reply_error_text(cmd, text);
}

/* Replies and returns false if the job is invalid, which rejects the whole batch. */
static bool plan_job(struct emq_cmd *cmd, struct enqueue_batch *batch, uint32_t pos) {
    int arg_pos = JOBS + (int)pos * ARGS_PER_JOB;
    RedisModuleString **args = cmd->argv + arg_pos;
    struct emq_span id = emq_arg(cmd, arg_pos);
    long long max_attempts;
    int priority;
    bool duplicate;
    if (id.len < 3 || memcmp(id.ptr, "JOB", 3) != 0) {
        reply_bad_batch_id(cmd, id);
        return false;
    }
    if (emq_has_arg(cmd, arg_pos + MAX_ATTEMPTS) &&
        !emq_int_arg(cmd, arg_pos + MAX_ATTEMPTS, "max_attempts", 1, EMQ_MAX_COUNTER, &max_attempts))
        return false;
    if (!priority_arg(cmd, arg_pos + PRIORITY, &priority)) return false;
    struct emq_key *row = emq_batch_row(cmd, arg_pos, true, &duplicate);
    /* The only rows opened so far belong to this batch, so `duplicate` means a repeated id. */
    batch->is_new[pos] = !duplicate && (emq_is_absent(row) || emq_hget(cmd, row, emq_interned[EMQ_ATTEMPTS]) == NULL);
    if (!batch->is_new[pos]) return true;
    struct emq_lane_ref *lane = emq_has_arg(cmd, arg_pos + GROUP) ? emq_load_lane(cmd, args[GROUP]) : NULL;
    struct new_job new_job = {row, lane, args, priority};
    struct emq_ready_entry entry = {*args, priority};
    if (new_job.lane == NULL) {
        batch->flat[batch->flat_count++] = entry;
    } else {
        batch->lane_jobs[batch->lane_job_count++] = (struct emq_lane_job){new_job.lane, entry};
    }
    batch->new_jobs[batch->new_count++] = new_job;
    return true;
}

static void create_batch_row(struct emq_cmd *cmd, struct new_job *new_job) {
    /* Same field order as create_row. */
    RedisModuleString **args = new_job->args;
    RedisModuleString *pairs[12] = {emq_interned[EMQ_PAYLOAD],  args[PAYLOAD],
                                    emq_interned[EMQ_STATE],    emq_interned[EMQ_PENDING],
                                    emq_interned[EMQ_ATTEMPTS], emq_interned[EMQ_ZERO]};
    size_t count = 6;
    if (new_job->lane != NULL) {
        pairs[count++] = emq_interned[EMQ_GROUP];
        pairs[count++] = args[GROUP];
    }
    if (emq_span_of(args[MAX_ATTEMPTS]).len > 0) {
        pairs[count++] = emq_interned[EMQ_MAX_ATTEMPTS];
        pairs[count++] = args[MAX_ATTEMPTS];
    }
    if (new_job->priority != 0) {
        pairs[count++] = emq_interned[EMQ_PRIORITY];
        pairs[count++] = emq_priority_string(new_job->priority);
    }
    emq_delete(cmd, new_job->row); /* a leftover row without `attempts` */
    emq_hset(cmd, new_job->row, pairs, count);
}

int emq_enqueue_many(struct emq_cmd *cmd) {
    struct enqueue_batch batch;
    batch.new_count = batch.flat_count = batch.lane_job_count = 0;
    if (!emq_batch_count(cmd, JOBS, ARGS_PER_JOB, &batch.count)) return REDISMODULE_OK;
    if (decline_if_needed(cmd)) return REDISMODULE_OK;
    for (uint32_t pos = 0; pos < batch.count; pos++) {
        if (!plan_job(cmd, &batch, pos)) return REDISMODULE_OK;
    }
    struct emq_key *pending = emq_open_arg(cmd, PENDING, EMQ_ZSET, true);
    if (batch.flat_count > 0) emq_queue_key(cmd, EMQ_KEY_WAKE); /* checks its type */
    if (!emq_begin_writes(cmd, 4)) return REDISMODULE_OK;

    emq_add_to_ready_set(cmd, pending, batch.flat, batch.flat_count);
    cmd->flat_added = batch.flat_count;
    emq_add_to_lanes(cmd, batch.lane_jobs, batch.lane_job_count);
    for (uint32_t i = 0; i < batch.new_count; i++) create_batch_row(cmd, &batch.new_jobs[i]);
    emq_flush_lanes(cmd);
    RedisModule_ReplyWithArray(cmd->ctx, (long)batch.count);
    for (uint32_t pos = 0; pos < batch.count; pos++) emq_reply_int(cmd, batch.is_new[pos]);
    return REDISMODULE_OK;
}
