/* The write phase and the reply of EMQ.TAKE. */
#include "commands/take_write.h"

#include <string.h>

#include "core/context.h"
#include "core/reply.h"
#include "core/text.h"
#include "core/types.h"
#include "policy/parking.h"
#include "queue/heads.h"
#include "queue/limits.h"
#include "storage/batch.h"
#include "storage/keys.h"
#include "storage/write.h"
#include "util/min.h"

/* The module API has no set functions. The command may delete the key, so close the handle around it. */
static void save_fresh_next(struct take *take) {
    struct emq_key *set = take->fresh_next_key;
    if (take->fresh_next == take->was_fresh_next) return;
    if (set->handle != NULL) RedisModule_CloseKey(set->handle);
    RedisModuleCallReply *reply =
        RedisModule_Call(take->cmd->ctx, take->fresh_next ? "SADD" : "SREM", "!sc", set->name, "");
    if (reply != NULL) RedisModule_FreeCallReply(reply);
    set->handle = RedisModule_OpenKey(take->cmd->ctx, set->name, REDISMODULE_READ);
}

static void write_jobs(struct take *take) {
    struct emq_cmd *cmd = take->cmd;
    save_fresh_next(take);
    for (uint32_t i = 0; i < take->removal_count; i += EMQ_MAX_BATCH)
        emq_zrem_all(cmd, take->pending, take->removals + i, (uint32_t)emq_min(take->removal_count - i, EMQ_MAX_BATCH));
    emq_lease_all(cmd, take->active, take->jobs, take->served, take->lease_ms, take->is_prefetch, take->claim_id);
    emq_start_jobs(cmd, &take->throttle, take->served);
}

/* Split the remaining count over two wake-ups, so that they fan out exponentially while the list stays short. An
 * existing wake-up means that no worker is parked. */
static void forward_wakeups(struct take *take) {
    if (take->wakeups.len == 0 || emq_length(take->wake) > 0) return;
    long long rest = emq_wakeups_to_forward(take->wakeups, take->served, take->jobs_left), half = rest / 2;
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
