/* EMQ.TAKE ... BLOCK: waits on the server until a job is available.
 *
 * The client blocks on the pending, ring and wake keys. When one of them is created, the server calls on_key_ready
 * for each blocked client in arrival order. Each call is a separate take with its own clock and replicated
 * transaction (possibly several on Redis 7.0).
 *
 * No client blocks while the wake list exists, so pushing a wake-up token always creates the key. */
#include "commands/take_block.h"

#include <string.h>

#include "access/acl.h"
#include "access/validate.h"
#include "commands/take_write.h"
#include "core/context.h"
#include "core/memory.h"
#include "core/reply.h"
#include "core/text.h"
#include "core/types.h"
#include "storage/keys.h"
#include "storage/write.h"

/* The echomq.blocking setting. */
static int blocking_enabled = 1;

/* Returned in place of waited_ms. */
#define CANNOT_BLOCK (-1)

/* The server keeps the blocked command's arguments. */
struct blocked_client {
    const struct emq_spec *spec;
    RedisModuleString *user; /* at the time of blocking */
    long long since_ms;
};

static long long monotonic_ms(void) {
    if (RedisModule_MonotonicMicroseconds == NULL) return RedisModule_Milliseconds();
    return (long long)(RedisModule_MonotonicMicroseconds() / 1000);
}

/* Return the caller's user name, or NULL if it must not block. Only connected clients block: a calling module would
 * receive a promise, and servers crash when one is abandoned. */
static RedisModuleString *blockable_user(struct emq_cmd *cmd) {
    const int no_blocking =
        REDISMODULE_CTX_FLAGS_LUA | REDISMODULE_CTX_FLAGS_MULTI | REDISMODULE_CTX_FLAGS_DENY_BLOCKING;
    if (!blocking_enabled || (RedisModule_GetContextFlags(cmd->ctx) & no_blocking) != 0) return NULL;
    return emq_own(cmd, emq_client_user(cmd->ctx));
}

static long long waited_ms(RedisModuleCtx *ctx) {
    const struct blocked_client *client = RedisModule_GetBlockedClientPrivateData(ctx);
    long long waited = monotonic_ms() - client->since_ms;
    return waited > 0 ? waited : 0;
}

/* Whether there are leased jobs or dead-lettered ids to report. */
static bool has_results(const struct take *take) {
    return take->served > 0;
}

/* Jobs can remain without enough wake-up tokens to cover them, so let the other blocked clients retry. */
static void signal_other_clients(struct take *take) {
    if (!take_has_more(take)) return;
    RedisModule_SignalKeyAsReady(take->cmd->ctx, take->cmd->argv[TAKE_PENDING]);
    RedisModule_SignalKeyAsReady(take->cmd->ctx, take->cmd->argv[TAKE_RING]);
}

static void write_and_reply(struct take *take) {
    take_write(take);
    signal_other_clients(take);
    take_reply(take);
}

/* ---- Callbacks for blocked clients ------------------------------------------------------------------------------- */

/* Consume the wake-up token, as BLPOP would. */
static void consume_token_paused(struct take *take, struct emq_key *wake) {
    if (!emq_begin_writes(take->cmd, 1)) return;
    emq_lpop(take->cmd, wake, 1);
    take_reply_paused(take);
}

/* A client that receives a wake-up token always gets a reply, even an empty one. */
static void take_with_token(struct take *take, struct emq_key *wake) {
    RedisModuleString *token = emq_own(take->cmd, RedisModule_ListGet(wake->handle, 0));
    if (token != NULL) take->wakeups = emq_span_of(token);
    enum take_status status = take_plan(take);
    if (status == TAKE_PAUSED) consume_token_paused(take, wake);
    if (status != TAKE_PLANNED || !take_plan_parking(take)) return;
    emq_lpop(take->cmd, wake, 1);
    write_and_reply(take);
}

/* Whether the plan removes ghosts, misplaced jobs or stale ring entries. They must go even if no job is served: a
 * key that is never deleted is never created again, so it would wake nobody. */
static bool has_cleanup(const struct take *take) {
    return take->capacity > 0 && (take->removal_count > 0 || take->rotation.tail_count < take->rotation.popped);
}

/* Returns false if there is nothing to report and the client stays blocked. */
static bool take_without_token(struct take *take) {
    take->wakeups = EMQ_EMPTY_SPAN;
    enum take_status status = take_plan(take);
    if (status != TAKE_PLANNED) return status == TAKE_FAILED || emq_reply_if_out_of_memory(take->cmd);
    if (has_results(take) || take_has_more(take)) {
        if (take_plan_parking(take)) write_and_reply(take);
        return true;
    }
    if (!has_cleanup(take)) return emq_reply_if_out_of_memory(take->cmd);
    if (!take_begin_writes(take)) return true;
    take_write(take);
    if (!take_has_more(take)) return false;
    take_reply(take);
    return true;
}

static bool retry_take(struct take *take) {
    struct emq_cmd *cmd = take->cmd;
    struct emq_key *wake = emq_open_arg(cmd, TAKE_WAKE, EMQ_LIST, true);
    if (wake->wrong_type) {
        emq_reply_error(cmd, emq_type_error(wake));
        return true;
    }
    if (emq_length(wake) == 0) return take_without_token(take);
    take_with_token(take, wake);
    return true;
}

/* Fast path for when an earlier blocked client took everything. */
static bool is_queue_empty(RedisModuleCtx *ctx, RedisModuleString **keys) {
    return !RedisModule_KeyExists(ctx, keys[TAKE_PENDING]) && !RedisModule_KeyExists(ctx, keys[TAKE_RING]) &&
           !RedisModule_KeyExists(ctx, keys[TAKE_WAKE]);
}

/* The callback may have cleaned up or expired keys. Servers without CachedMicroseconds (Redis 7.0) do not propagate
 * those writes when the client stays blocked, and crash in the next callback. Calling any command with replication
 * enabled flushes them. */
static int stay_blocked(RedisModuleCtx *ctx) {
    if (RedisModule_CachedMicroseconds != NULL) return REDISMODULE_ERR;
    RedisModuleCallReply *reply = RedisModule_Call(ctx, "PING", "!");
    if (reply != NULL) RedisModule_FreeCallReply(reply);
    return REDISMODULE_ERR;
}

static bool is_paused(struct emq_cmd *cmd) {
    struct emq_key *meta = emq_open(cmd, cmd->argv[TAKE_META], EMQ_HASH, false);
    return !meta->wrong_type && emq_hget(cmd, meta, emq_interned[EMQ_PAUSED_FIELD]) != NULL;
}

static void reply_timeout(RedisModuleCtx *ctx, bool paused) {
    const char *status = paused ? "paused" : "empty";
    RedisModule_ReplyWithArray(ctx, paused ? 2 : 7);
    RedisModule_ReplyWithStringBuffer(ctx, status, strlen(status));
    for (int i = 0; i < 3 && !paused; i++) RedisModule_ReplyWithLongLong(ctx, 0);
    for (int i = 0; i < 2 && !paused; i++) RedisModule_ReplyWithArray(ctx, 0);
    RedisModule_ReplyWithLongLong(ctx, waited_ms(ctx));
}

/* Must not write: writes from a timeout callback are not replicated atomically. */
static int on_timeout(RedisModuleCtx *ctx, RedisModuleString **argv, int argc) {
    const struct blocked_client *client = RedisModule_GetBlockedClientPrivateData(ctx);
    struct emq_cmd cmd;
    emq_cmd_init(&cmd, ctx, client->spec, argv + 1, argc - 1);
    if (emq_validate_call(&cmd)) reply_timeout(ctx, is_paused(&cmd));
    emq_cmd_free(&cmd);
    return REDISMODULE_OK;
}

/* True during CLIENT PAUSE or a failover. If the pausing transaction also created a key, the server still calls
 * on_key_ready and crashes on any write. No callback follows when the pause ends, so report a timeout: the client
 * retries, and the server holds that command until writes resume. */
static bool are_writes_paused(void) {
    return RedisModule_AvoidReplicaTraffic != NULL && RedisModule_AvoidReplicaTraffic() != 0;
}

/* Called with the client's original arguments and database. Returning REDISMODULE_ERR keeps it blocked. */
static int on_key_ready(RedisModuleCtx *ctx, RedisModuleString **argv, int argc) {
    const struct blocked_client *client = RedisModule_GetBlockedClientPrivateData(ctx);
    if (is_queue_empty(ctx, argv + 1)) return stay_blocked(ctx);
    if (are_writes_paused()) return on_timeout(ctx, argv, argc);
    struct emq_cmd cmd;
    struct take take;
    emq_cmd_init(&cmd, ctx, client->spec, argv + 1, argc - 1);
    take_init(&take, &cmd);
    take.waited_ms = waited_ms(ctx);
    take.has_waited = true;
    /* Permissions may have been revoked while the client was blocked. */
    bool replied = !emq_recheck_permissions(&cmd, client->user, argv, argc) || !emq_validate_call(&cmd) ||
                   !take_parse_args(&take) || retry_take(&take);
    take_free(&take);
    emq_cmd_free(&cmd);
    return replied ? REDISMODULE_OK : stay_blocked(ctx);
}

/* ---- Initial call ------------------------------------------------------------------------------------------------ */

static void free_blocked_client(RedisModuleCtx *ctx, void *privdata) {
    struct blocked_client *client = privdata;
    (void)ctx;
    RedisModule_FreeString(NULL, client->user);
    RedisModule_Free(client);
}

/* Returns false if allocation fails; the caller must then reply. */
static bool block_client(struct take *take, RedisModuleString *user, long long timeout_ms) {
    struct emq_cmd *cmd = take->cmd;
    RedisModuleString *keys[] = {cmd->argv[TAKE_PENDING], cmd->argv[TAKE_RING], cmd->argv[TAKE_WAKE]};
    struct blocked_client *client = emq_try_alloc(sizeof *client);
    if (client == NULL) {
        take->waited_ms = CANNOT_BLOCK;
        return false;
    }
    RedisModule_RetainString(NULL, user);
    *client = (struct blocked_client){cmd->spec, user, monotonic_ms()};
    RedisModule_BlockClientOnKeys(cmd->ctx, on_key_ready, on_timeout, free_blocked_client, timeout_ms, keys, 3, client);
    return true;
}

/* Consume any existing wake-up token first. While the list exists, a new token would not unblock the client. */
static void block_until_resumed(struct take *take, RedisModuleString *user) {
    struct emq_key *wake = emq_open(take->cmd, take->cmd->argv[TAKE_WAKE], EMQ_LIST, true);
    if (wake->wrong_type) {
        emq_reply_error(take->cmd, emq_type_error(wake));
    } else if (emq_length(wake) > 0) {
        consume_token_paused(take, wake);
    } else if (!block_client(take, user, take->block_ms)) {
        take_reply_paused(take);
    }
}

/* A caller that becomes the watcher gets an immediate reply with its deadline, because the server's block timeout is
 * too coarse to meet it. */
void take_or_block(struct take *take) {
    RedisModuleString *user = blockable_user(take->cmd);
    bool can_block = user != NULL;
    enum take_status status = take_plan(take);
    if (status == TAKE_FAILED || emq_reply_if_out_of_memory(take->cmd)) return;
    if (!can_block) take->waited_ms = CANNOT_BLOCK;
    if (status == TAKE_PAUSED && can_block) block_until_resumed(take, user);
    if (status == TAKE_PAUSED && !can_block) take_reply_paused(take);
    if (status != TAKE_PLANNED || !take_plan_parking(take)) return;
    take_write(take);
    bool reply_now = has_results(take) || take->parking.due || take_has_more(take); /* relocated jobs count too */
    if (reply_now) take->waited_ms = 0;
    long long timeout_ms = take->parking.wait_ms < take->block_ms ? take->parking.wait_ms : take->block_ms;
    if (!can_block || reply_now || take->parking.is_new_watch || !block_client(take, user, timeout_ms)) {
        signal_other_clients(take);
        take_reply(take);
    }
}

/* ---- Configuration ----------------------------------------------------------------------------------------------- */

static int get_blocking(const char *name, void *privdata) {
    (void)name;
    (void)privdata;
    return blocking_enabled;
}

static int set_blocking(const char *name, int value, void *privdata, RedisModuleString **error) {
    (void)name;
    (void)privdata;
    (void)error;
    blocking_enabled = value;
    return REDISMODULE_OK;
}

bool emq_register_blocking_config(RedisModuleCtx *ctx) {
    if (RedisModule_RegisterBoolConfig == NULL || RedisModule_LoadConfigs == NULL) return true;
    return RedisModule_RegisterBoolConfig(ctx, "blocking", 1, REDISMODULE_CONFIG_DEFAULT, get_blocking, set_blocking,
                                          NULL, NULL) == REDISMODULE_OK &&
           RedisModule_LoadConfigs(ctx) == REDISMODULE_OK;
}
