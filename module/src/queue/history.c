/* The history of completed jobs. See history.h. */
#include "queue/history.h"

#include <stdio.h>

#include "core/context.h"
#include "core/text.h"
#include "util/table.h"

enum {
    ID_LEN = 14,
    PREFIX_LEN = 9,
    MAX_RENEWED_RECEIPT_BYTES = 1024 * 1024,
    BATCH_OVERHEAD_BYTES = 200,
    MAX_DROPPED_BATCHES = 1000,
    MAX_DIGITS = 15,
    STEPS_PER_LIMIT = 64,
    MAX_JOBS_PER_STEP = 250, /* A step must add fewer batches than one call can drop. */
};

/* The numbers at the start of an entry of the `history` list. The totals include this batch and all earlier ones. */
struct entry {
    long long number, total_jobs, total_bytes, jobs, bytes;
};

static void append(RedisModuleString *string, const char *text, size_t len) {
    RedisModule_StringAppendBuffer(NULL, string, text, len);
}

/* Return <base><name><suffix>, or NULL if a malformed call has opened that key. The caller frees it. */
static RedisModuleString *key_name(struct emq_cmd *cmd, const char *name, struct emq_span suffix) {
    RedisModuleString *key = RedisModule_CreateString(NULL, cmd->base.ptr, cmd->base.len);
    append(key, name, strlen(name));
    append(key, suffix.ptr, suffix.len);
    if (emq_table_find(&cmd->keys, emq_span_of(key)) == NULL) return key;
    RedisModule_FreeString(NULL, key);
    return NULL;
}

static RedisModuleString *batch_key(struct emq_cmd *cmd, long long number) {
    char digits[24];
    snprintf(digits, sizeof digits, "%lld", number);
    return key_name(cmd, "history:", emq_literal(digits));
}

/* Free a reply and return its value, or -1 if it is not an integer. */
static long long consume(RedisModuleCallReply *reply) {
    if (reply == NULL) return -1;
    bool is_integer = RedisModule_CallReplyType(reply) == REDISMODULE_REPLY_INTEGER;
    long long value = is_integer ? RedisModule_CallReplyInteger(reply) : -1;
    RedisModule_FreeCallReply(reply);
    return value;
}

static void expire(struct emq_cmd *cmd, RedisModuleString *key, long long after_ms) {
    consume(RedisModule_Call(cmd->ctx, "PEXPIREAT", "!sl", key, emq_now(cmd) + after_ms));
}

static bool needs_receipt(const struct emq_completed_job *job) { return !job->has_result && job->id.len == ID_LEN; }

void emq_add_receipts(struct emq_cmd *cmd, const struct emq_completed_job *jobs, uint32_t count, long long ttl_ms) {
    for (uint32_t pos = 0; pos < count;) {
        if (!needs_receipt(&jobs[pos])) {
            pos++;
            continue;
        }
        /* Consecutive jobs usually share a key. */
        struct emq_span prefix = {jobs[pos].id.ptr, PREFIX_LEN};
        RedisModuleString *receipts = RedisModule_CreateString(NULL, "", 0);
        for (; pos < count && needs_receipt(&jobs[pos]) && memcmp(jobs[pos].id.ptr, prefix.ptr, PREFIX_LEN) == 0;
             pos++) {
            append(receipts, jobs[pos].id.ptr + PREFIX_LEN, ID_LEN - PREFIX_LEN);
            append(receipts, ":", 1);
            append(receipts, jobs[pos].attempts.ptr, jobs[pos].attempts.len);
            append(receipts, ",", 1);
        }
        RedisModuleString *key = key_name(cmd, "receipts:", prefix);
        if (key != NULL) {
            long long length = consume(RedisModule_Call(cmd->ctx, "APPEND", "!ss", key, receipts));
            if (length >= 0 && length <= MAX_RENEWED_RECEIPT_BYTES) expire(cmd, key, ttl_ms);
            RedisModule_FreeString(NULL, key);
        }
        RedisModule_FreeString(NULL, receipts);
    }
}

static bool parse_entry(struct emq_span text, struct entry *entry) {
    long long numbers[5] = {0};
    size_t at = 0;
    for (size_t i = 0; i < sizeof numbers / sizeof *numbers; i++, at++) {
        size_t start = at;
        for (; at < text.len && at - start < MAX_DIGITS && text.ptr[at] >= '0' && text.ptr[at] <= '9'; at++) {
            numbers[i] = numbers[i] * 10 + (text.ptr[at] - '0');
        }
        if (at == start || at == text.len || text.ptr[at] != ' ') return false;
    }
    *entry = (struct entry){numbers[0], numbers[1], numbers[2], numbers[3], numbers[4]};
    return true;
}

enum lookup { MISSING, MALFORMED, FOUND };

static enum lookup read_entry(struct emq_cmd *cmd, RedisModuleString *index, long long pos, struct entry *entry) {
    RedisModuleCallReply *reply = RedisModule_Call(cmd->ctx, "LINDEX", "!sl", index, pos);
    if (reply == NULL) return MISSING;
    enum lookup result = MISSING;
    if (RedisModule_CallReplyType(reply) == REDISMODULE_REPLY_STRING) {
        RedisModuleString *text = RedisModule_CreateStringFromCallReply(reply);
        result = parse_entry(emq_span_of(text), entry) ? FOUND : MALFORMED;
        RedisModule_FreeString(cmd->ctx, text);
    }
    RedisModule_FreeCallReply(reply);
    return result;
}

/* Round a running total up to a step of its limit. Trimming makes room for the whole step. */
static long long end_of_step(long long total, long long limit) {
    long long step = (limit + STEPS_PER_LIMIT - 1) / STEPS_PER_LIMIT;
    return (total + step - 1) / step * step;
}

static void drop_old_batches(struct emq_cmd *cmd, RedisModuleString *index, long long min_jobs, long long min_bytes) {
    long long dropped = 0;
    for (bool is_kept = false; !is_kept && dropped < MAX_DROPPED_BATCHES; dropped += !is_kept) {
        struct entry oldest = {0};
        enum lookup result = read_entry(cmd, index, dropped, &oldest);
        if (result == MISSING) break;
        RedisModuleString *key = result == FOUND ? batch_key(cmd, oldest.number) : NULL;
        if (key == NULL) continue;
        is_kept = oldest.total_jobs - oldest.jobs >= min_jobs && oldest.total_bytes - oldest.bytes >= min_bytes &&
                  RedisModule_KeyExists(cmd->ctx, key);
        if (!is_kept) consume(RedisModule_Call(cmd->ctx, "DEL", "!s", key));
        RedisModule_FreeString(NULL, key);
    }
    if (dropped > 0) consume(RedisModule_Call(cmd->ctx, "LTRIM", "!sll", index, dropped, -1LL));
}

static RedisModuleString *format_entry(struct entry entry, const struct emq_completed_job *jobs) {
    char numbers[128];
    snprintf(numbers, sizeof numbers, "%lld %lld %lld %lld %lld ", entry.number, entry.total_jobs, entry.total_bytes,
             entry.jobs, entry.bytes);
    RedisModuleString *text = RedisModule_CreateString(NULL, numbers, strlen(numbers));
    for (long long i = 0; i < entry.jobs; i++) {
        append(text, jobs[i].id.ptr, jobs[i].id.len);
        append(text, " ", 1);
    }
    return text;
}

void emq_append_history(struct emq_cmd *cmd, const struct emq_completed_job *jobs, uint32_t count,
                        RedisModuleString *records, struct emq_history_limits limits) {
    RedisModuleString *index = key_name(cmd, "history", EMQ_EMPTY_SPAN);
    if (index == NULL) return;
    struct entry last = {0};
    bool is_first = read_entry(cmd, index, -1, &last) != FOUND;
    long long bytes = (long long)emq_span_of(records).len + (count - 1) + BATCH_OVERHEAD_BYTES;
    for (uint32_t i = 0; i < count; i++) bytes += (long long)jobs[i].id.len;
    struct entry entry = {last.number + 1, last.total_jobs + count, last.total_bytes + bytes, count, bytes};

    RedisModuleString *text = format_entry(entry, jobs), *key = batch_key(cmd, entry.number);
    if (key != NULL && consume(RedisModule_Call(cmd->ctx, "RPUSH", "!ss", index, text)) > 0) {
        expire(cmd, index, limits.max_age_ms);
        consume(RedisModule_Call(cmd->ctx, "SET", "!sscl", key, records, "PXAT", emq_now(cmd) + limits.max_age_ms));
        long long step_basis = MAX_JOBS_PER_STEP * STEPS_PER_LIMIT;
        if (limits.max_jobs < step_basis) step_basis = limits.max_jobs;
        long long jobs_end = end_of_step(entry.total_jobs, step_basis);
        long long bytes_end = end_of_step(entry.total_bytes, limits.max_bytes);
        if (is_first || jobs_end != end_of_step(last.total_jobs, step_basis) ||
            bytes_end != end_of_step(last.total_bytes, limits.max_bytes)) {
            drop_old_batches(cmd, index, jobs_end - limits.max_jobs, bytes_end - limits.max_bytes);
        }
    }
    if (key != NULL) RedisModule_FreeString(NULL, key);
    RedisModule_FreeString(NULL, text);
    RedisModule_FreeString(NULL, index);
}
