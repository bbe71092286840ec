/* Backlog limits of a queue and its lanes. See backlog.h. */
#include "queue/backlog.h"

#include "core/context.h"
#include "core/memory.h"
#include "core/text.h"
#include "storage/keys.h"
#include "storage/write.h"
#include "util/min.h"

/* How many lanes one command reads. */
enum { LANES_PER_JOB = 10, LANES_WHEN_FULL = 50, MAX_LANES = 1000 };

static long long max(long long a, long long b) { return a > b ? a : b; }

/* A missing or malformed number is 0. */
static long long to_number(const RedisModuleString *text) {
    long long number;
    return emq_to_counter(text, 0, &number) ? number : 0;
}

static long long read_number(struct emq_cmd *cmd, enum emq_key_id key_id, enum emq_interned_id field) {
    return to_number(emq_hget(cmd, emq_queue_key(cmd, key_id), emq_interned[field]));
}

/* Add the jobs of up to `budget` lanes after the cursor to the pass, and advance the cursor. */
static void continue_pass(struct emq_cmd *cmd, struct emq_backlog *backlog, long long budget) {
    struct emq_key *lanes = emq_queue_key(cmd, EMQ_KEY_LANES);
    struct emq_span after[] = {emq_literal("("), emq_span_of(backlog->cursor)};
    backlog->cursor = emq_interned[EMQ_EMPTY];
    if (emq_length(lanes) == 0) return;
    RedisModuleString *start = after[1].len > 0 ? emq_join(cmd, after, 2, "", 0) : emq_interned[EMQ_LEX_MIN];
    RedisModuleCallReply *reply = RedisModule_Call(cmd->ctx, "ZRANGE", "!ssccccl", lanes->name, start, "+", "BYLEX",
                                                   "LIMIT", "0", budget + 1);
    if (reply == NULL) return;
    bool is_array = RedisModule_CallReplyType(reply) == REDISMODULE_REPLY_ARRAY;
    long long found = is_array ? (long long)RedisModule_CallReplyLength(reply) : 0;
    for (long long i = 0; i < emq_min(found, budget); i++) {
        RedisModuleString *group =
            emq_own(cmd, RedisModule_CreateStringFromCallReply(RedisModule_CallReplyArrayElement(reply, (size_t)i)));
        backlog->counted += emq_length(emq_open_derived(cmd, "g:", emq_span_of(group), ":pending", EMQ_ZSET, false));
        if (found > budget) backlog->cursor = group;
    }
    RedisModule_FreeCallReply(reply);
}

/* count_backlog.lua explains the algorithm. */
static void count_backlog(struct emq_cmd *cmd, struct emq_backlog *backlog, long long wanted) {
    long long flat = emq_length(emq_queue_key(cmd, EMQ_KEY_PENDING));
    long long left = emq_length(emq_open_in_queue(cmd, "active", EMQ_ZSET, false)) +
                     emq_length(emq_open_in_queue(cmd, "schedule", EMQ_ZSET, false)) +
                     read_number(cmd, EMQ_KEY_COMPLETED, EMQ_COUNT) + read_number(cmd, EMQ_KEY_FAILED, EMQ_COUNT);
    long long total = read_number(cmd, EMQ_KEY_BACKLOG, EMQ_TOTAL), size = total - left;
    long long minimum = size + wanted > backlog->limit ? LANES_WHEN_FULL : LANES_PER_JOB;
    long long budget = emq_min(max(LANES_PER_JOB * wanted, minimum), MAX_LANES);
    backlog->cursor = emq_hget(cmd, emq_queue_key(cmd, EMQ_KEY_BACKLOG), emq_interned[EMQ_CURSOR]);
    if (backlog->cursor == NULL || emq_span_of(backlog->cursor).len == 0 ||
        emq_length(emq_queue_key(cmd, EMQ_KEY_LANES)) <= budget) {
        backlog->cursor = emq_interned[EMQ_EMPTY];
        backlog->counted = flat;
        backlog->pass_total = total;
        backlog->pass_left = left;
    } else {
        backlog->counted = read_number(cmd, EMQ_KEY_BACKLOG, EMQ_COUNTED);
        backlog->pass_total = read_number(cmd, EMQ_KEY_BACKLOG, EMQ_PASS_TOTAL);
        backlog->pass_left = read_number(cmd, EMQ_KEY_BACKLOG, EMQ_PASS_LEFT);
    }
    continue_pass(cmd, backlog, budget);

    long long departed = left - backlog->pass_left;
    if (emq_span_of(backlog->cursor).len == 0) {
        size = emq_min(size, backlog->counted + max(total - backlog->pass_total, 0) + max(-departed, 0));
    }
    backlog->size = max(max(size, backlog->counted - max(departed, 0)), flat);
    backlog->total = backlog->size + left;
    backlog->pass_total += backlog->total - total;
}

bool emq_has_backlog_limits(struct emq_cmd *cmd) { return !emq_is_absent(emq_queue_key(cmd, EMQ_KEY_BACKLOG)); }

struct emq_backlog emq_load_backlog(struct emq_cmd *cmd, long long wanted) {
    struct emq_backlog backlog = {.has_limits = emq_has_backlog_limits(cmd)};
    if (!backlog.has_limits) return backlog;
    backlog.limit = max(read_number(cmd, EMQ_KEY_BACKLOG, EMQ_MAX), 0);
    backlog.lane_limit = read_number(cmd, EMQ_KEY_BACKLOG, EMQ_LANE_MAX);
    if (backlog.limit == 0) return backlog;
    emq_open(cmd, emq_queue_key(cmd, EMQ_KEY_BACKLOG)->name, EMQ_HASH, true); /* reopen it for emq_save_backlog */
    count_backlog(cmd, &backlog, wanted);
    return backlog;
}

static long long lane_limit(struct emq_cmd *cmd, const struct emq_backlog *backlog, const struct emq_lane_ref *lane) {
    RedisModuleString *own = emq_hget(cmd, emq_open_in_queue(cmd, "gbacklog", EMQ_HASH, false), lane->group);
    return own != NULL ? to_number(own) : backlog->lane_limit;
}

struct emq_rejection emq_admit_job(struct emq_cmd *cmd, struct emq_backlog *backlog, struct emq_lane_ref *lane) {
    struct emq_rejection admitted = {NULL, 0, 0};
    if (!backlog->has_limits) return admitted;
    if (lane != NULL) {
        struct emq_rejection full = {lane->group, lane->state.depth + lane->admitted, lane_limit(cmd, backlog, lane)};
        if (full.limit > 0 && full.size >= full.limit) return full;
    }
    if (backlog->limit > 0 && backlog->size >= backlog->limit) {
        return (struct emq_rejection){NULL, backlog->size, backlog->limit};
    }
    backlog->size++;
    backlog->total++;
    if (lane != NULL) lane->admitted++;
    return admitted;
}

void emq_save_backlog(struct emq_cmd *cmd, const struct emq_backlog *backlog) {
    if (backlog->limit == 0) return;
    RedisModuleString *pairs[] = {emq_interned[EMQ_TOTAL],      emq_int_string(cmd, backlog->total),
                                  emq_interned[EMQ_CURSOR],     backlog->cursor,
                                  emq_interned[EMQ_COUNTED],    emq_int_string(cmd, backlog->counted),
                                  emq_interned[EMQ_PASS_TOTAL], emq_int_string(cmd, backlog->pass_total),
                                  emq_interned[EMQ_PASS_LEFT],  emq_int_string(cmd, backlog->pass_left)};
    emq_hset(cmd, emq_queue_key(cmd, EMQ_KEY_BACKLOG), pairs, sizeof pairs / sizeof *pairs);
}

int emq_reply_full(struct emq_cmd *cmd, struct emq_rejection rejection) {
    RedisModule_ReplyWithArray(cmd->ctx, 4);
    RedisModule_ReplyWithStringBuffer(cmd->ctx, "full", 4);
    RedisModule_ReplyWithString(cmd->ctx, rejection.group != NULL ? rejection.group : emq_interned[EMQ_EMPTY]);
    RedisModule_ReplyWithLongLong(cmd->ctx, rejection.size);
    return RedisModule_ReplyWithLongLong(cmd->ctx, rejection.limit);
}
