/* Classifies and leases the jobs at the head of the flat set. See heads.h. */
#include "queue/heads.h"

#include "core/context.h"
#include "core/memory.h"
#include "core/string_cache.h"
#include "core/text.h"
#include "storage/batch.h"
#include "storage/keys.h"
#include "storage/rows.h"

enum emq_head emq_classify_head(struct emq_cmd *cmd, RedisModuleString *id, struct emq_ready_job *job,
                                bool *needs_repair) {
    struct emq_key *row = emq_open_row(cmd, emq_span_of(id));
    RedisModuleString *attempts = NULL, *payload = NULL, *row_group = NULL, *unspent = NULL;
    long long attempt_count, uncounted;
    if (!row->wrong_type && row->handle != NULL) {
        RedisModule_HashGet(row->handle, REDISMODULE_HASH_NONE, emq_interned[EMQ_ATTEMPTS], &attempts,
                            emq_interned[EMQ_PAYLOAD], &payload, emq_interned[EMQ_GROUP], &row_group,
                            emq_interned[EMQ_UNSPENT], &unspent, NULL);
        attempts = emq_own(cmd, attempts);
        payload = emq_own(cmd, payload);
        row_group = emq_own(cmd, row_group);
        unspent = emq_own(cmd, unspent);
    }
    if (attempts == NULL && !row->wrong_type) return EMQ_HEAD_NONE;
    if (!row->wrong_type && row_group == NULL && emq_to_counter(attempts, 0, &attempt_count)) {
        *job = (struct emq_ready_job){row, id, payload, attempt_count};
        if (!emq_to_counter(unspent, 0, &uncounted)) uncounted = 0;
        return attempt_count <= uncounted ? EMQ_HEAD_FRESH : EMQ_HEAD_RETRY;
    }
    *needs_repair = true;
    return EMQ_HEAD_NONE;
}

/* Only the module writes claimed_at; other clients may ignore it. */
static void lease_row(struct emq_cmd *cmd, struct emq_key *row, RedisModuleString *token, RedisModuleString *claimed,
                      bool is_prefetch, RedisModuleString *claim_id) {
    /* A NULL field ends the arguments of RedisModule_HashSet. */
    RedisModuleString *p[10] = {emq_interned[EMQ_ATTEMPTS],   token,  emq_interned[EMQ_STATE], emq_interned[EMQ_ACTIVE],
                                emq_interned[EMQ_CLAIMED_AT], claimed};
    size_t count = 6;
    if (is_prefetch) {
        p[count++] = emq_interned[EMQ_PREFETCHED];
        p[count++] = token;
    }
    if (claim_id != NULL) {
        p[count++] = emq_interned[EMQ_CLAIM_ID];
        p[count++] = claim_id;
    }
    RedisModule_HashSet(row->handle, REDISMODULE_HASH_NONE, p[0], p[1], p[2], p[3], p[4], p[5], p[6], p[7], p[8], p[9],
                        NULL);
    RedisModule_Replicate(cmd->ctx, "HSET", "sv", row->name, p, count);
    RedisModule_SignalModifiedKey(cmd->ctx, row->name);
    RedisModule_NotifyKeyspaceEvent(cmd->ctx, REDISMODULE_NOTIFY_HASH, "hset", row->name);
}

void emq_lease_all(struct emq_cmd *cmd, struct emq_key *active, struct emq_ready_job *jobs, uint32_t count,
                   long long lease_ms, bool is_prefetch, RedisModuleString *claim_id) {
    if (count == 0) return;
    RedisModuleString *ids[EMQ_MAX_CLAIM], *claimed = emq_timestamp_string(cmd, emq_now(cmd)),
                                           *token = emq_interned[EMQ_ONE];
    long long last_token = 1;
    for (uint32_t i = 0; i < count; i++) {
        if (jobs[i].attempt_count + 1 != last_token) {
            last_token = jobs[i].attempt_count + 1;
            token = emq_int_string(cmd, last_token);
        }
        lease_row(cmd, jobs[i].row, token, claimed, is_prefetch, claim_id);
        ids[i] = jobs[i].id;
    }
    emq_zadd_all(cmd, active, emq_now(cmd) + lease_ms, ids, count);
}

long long emq_queue_limit(struct emq_cmd *cmd, struct emq_key *meta) {
    long long limit;
    return emq_load_counter(cmd, meta, emq_interned[EMQ_CONCURRENCY], &limit) && limit >= 1 ? limit : 0;
}

void emq_reply_job(struct emq_cmd *cmd, const struct emq_ready_job *job) {
    RedisModule_ReplyWithArray(cmd->ctx, 4);
    RedisModule_ReplyWithString(cmd->ctx, job->id);
    if (job->payload != NULL) {
        RedisModule_ReplyWithString(cmd->ctx, job->payload);
    } else {
        RedisModule_ReplyWithNull(cmd->ctx);
    }
    RedisModule_ReplyWithLongLong(cmd->ctx, job->attempt_count + 1);
    RedisModule_ReplyWithString(cmd->ctx, emq_interned[EMQ_EMPTY]); /* no lane */
}
