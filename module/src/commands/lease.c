/* EMQ.EXTEND and EMQ.EXTEND_MANY renew leases. EMQ.RELEASE requeues a job without counting the attempt. */
#include "commands/lease.h"

#include "core/context.h"
#include "core/reply.h"
#include "core/text.h"
#include "queue/lane_state.h"
#include "storage/batch.h"
#include "storage/keys.h"
#include "storage/rows.h"
#include "storage/write.h"
#include "util/parse.h"

int emq_extend(struct emq_cmd *cmd) {
    enum { ACTIVE, JOB, ID, TOKEN, LEASE };
    RedisModuleString *id = cmd->argv[ID];
    long long lease_ms;
    double score;
    if (!emq_int_arg(cmd, LEASE, "lease_ms", 1, EMQ_MAX_INT, &lease_ms)) return REDISMODULE_OK;
    struct emq_key *row = emq_open_arg(cmd, JOB, EMQ_HASH, false);
    if (row->wrong_type) return emq_reply_error(cmd, emq_corrupt_row_error(id));
    RedisModuleString *attempts = emq_hget(cmd, row, emq_interned[EMQ_ATTEMPTS]);
    if (attempts == NULL) return emq_reply_int(cmd, -1);
    if (!emq_token_matches(attempts, cmd->argv[TOKEN])) return emq_reply_stale(cmd);
    struct emq_key *active = emq_open_arg(cmd, ACTIVE, EMQ_ZSET, true);
    if (active->wrong_type) return emq_reply_error(cmd, emq_type_error(active));
    /* Never create a lease: a job that was reaped or scheduled would end up in two sets. */
    if (!emq_zscore(active, id, &score)) return emq_reply_stale(cmd);
    if (!emq_begin_writes(cmd, 1)) return REDISMODULE_OK;
    emq_zadd(cmd, active, emq_now(cmd) + lease_ms, id);
    return emq_reply_int(cmd, 1);
}

int emq_extend_many(struct emq_cmd *cmd) {
    enum { ACTIVE, BASE, LEASE, JOBS, TOKEN = 1, ARGS_PER_JOB };
    RedisModuleString *rejected[EMQ_MAX_BATCH], *extended[EMQ_MAX_BATCH];
    uint32_t count, rejected_count = 0, extended_count = 0;
    long long lease_ms;
    if (!emq_int_arg(cmd, LEASE, "lease_ms", 1, EMQ_MAX_INT, &lease_ms)) return REDISMODULE_OK;
    if (!emq_batch_count(cmd, JOBS, ARGS_PER_JOB, &count)) return REDISMODULE_OK;
    struct emq_key *active = emq_open_arg(cmd, ACTIVE, EMQ_ZSET, true);
    for (uint32_t pos = 0; pos < count; pos++) {
        int arg_pos = JOBS + (int)pos * ARGS_PER_JOB;
        RedisModuleString **job = cmd->argv + arg_pos;
        bool duplicate, token_matches;
        double score;
        struct emq_key *row = emq_batch_row(cmd, arg_pos, false, &duplicate);
        token_matches = emq_token_matches(emq_hget(cmd, row, emq_interned[EMQ_ATTEMPTS]), job[TOKEN]);
        if (token_matches && active->wrong_type) return emq_reply_error(cmd, emq_type_error(active));
        /* As in emq_extend, only existing leases are extended. */
        if (token_matches && emq_zscore(active, *job, &score)) {
            extended[extended_count++] = *job;
        } else {
            rejected[rejected_count++] = *job;
        }
    }
    if (!emq_begin_writes(cmd, 1)) return REDISMODULE_OK;
    emq_zadd_all(cmd, active, emq_now(cmd) + lease_ms, extended, extended_count);
    return emq_reply_ids(cmd, rejected, rejected_count);
}

int emq_release(struct emq_cmd *cmd) {
    enum { ACTIVE, JOB, BASE, ID, TOKEN, UNSTARTED };
    RedisModuleString *id = cmd->argv[ID];
    long long uncounted, unstarted_claims;
    double score;
    struct emq_lane_ref *lane;
    struct emq_key *row = emq_open_arg(cmd, JOB, EMQ_HASH, true);
    if (row->wrong_type) return emq_reply_error(cmd, emq_corrupt_row_error(id));
    RedisModuleString *attempts = emq_hget(cmd, row, emq_interned[EMQ_ATTEMPTS]);
    if (attempts == NULL) return emq_reply_status(cmd, "gone");
    if (!emq_token_matches(attempts, cmd->argv[TOKEN])) return emq_reply_status(cmd, "stale");
    if (!emq_to_counter(emq_hget(cmd, row, emq_interned[EMQ_UNSPENT]), 0, &uncounted)) {
        return emq_reply_error(cmd, emq_field_error(row, EMQ_UNSPENT));
    }
    struct emq_error error = emq_load_destination(cmd, emq_hget(cmd, row, emq_interned[EMQ_GROUP]), &lane);
    if (error.code != EMQ_OK) return emq_reply_error(cmd, error);
    struct emq_key *active = emq_open_arg(cmd, ACTIVE, EMQ_ZSET, true);
    error = emq_load_free_slots(cmd, active);
    if (error.code == EMQ_OK) error = emq_type_error(active);
    if (error.code != EMQ_OK) return emq_reply_error(cmd, error);
    if (!emq_zscore(active, id, &score)) return emq_reply_status(cmd, "stale");
    bool unstarted = cmd->argc > UNSTARTED && emq_equal_cstr(cmd->argv[UNSTARTED], "1");
    if (!emq_to_counter(emq_hget(cmd, row, emq_interned[EMQ_UNSTARTED_CLAIMS]), 0, &unstarted_claims)) {
        unstarted_claims = 0;
    }
    if (!emq_begin_writes(cmd, 5)) return REDISMODULE_OK;

    emq_end_lease(cmd, active, id, lane);
    RedisModuleString *pairs[] = {emq_interned[EMQ_UNSPENT], emq_int_string(cmd, uncounted + 1),
                                  emq_interned[EMQ_UNSTARTED_CLAIMS], emq_int_string(cmd, unstarted_claims + 1)};
    emq_hset(cmd, row, pairs, unstarted ? 4 : 2);
    emq_make_ready(cmd, row, id, lane);
    emq_flush_lanes(cmd);
    return emq_reply_status(cmd, "released");
}
