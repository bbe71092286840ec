/* The read phase of EMQ.TAKE, which connects the policy layer to the keyspace. See take_plan.h. */
#include "commands/take_plan.h"

#include <limits.h>
#include <stdio.h>

#include "access/validate.h"
#include "core/context.h"
#include "core/memory.h"
#include "core/reply.h"
#include "core/text.h"
#include "policy/interleave.h"
#include "storage/keys.h"
#include "storage/rows.h"
#include "util/min.h"
#include "util/parse.h"

/* ---- Reading jobs for policy/interleave.h ------------------------------------------------------------------------ */

struct take_cursor {
    struct emq_interleaver interleaver;
    struct take *take;
    struct emq_key *set;
    struct emq_ready_job slot[2];
    RedisModuleCallReply *page; /* ZRANGE reply for positions page_start to page_end */
    long long page_start, page_end, page_size;
    long long paged_from; /* positions from here on are read in pages; -1 if none */
    bool iterating;       /* the set's iterator is open */
};

/* Reads from the head use the set's iterator. It cannot seek by rank, so reads from the middle use ZRANGE. */
static RedisModuleString *next_id(struct take_cursor *cursor) {
    RedisModuleKey *set = cursor->set->handle;
    double score;
    if (set == NULL) return NULL;
    if (!cursor->iterating) {
        cursor->iterating = true;
        RedisModule_ZsetFirstInScoreRange(set, REDISMODULE_NEGATIVE_INFINITE, REDISMODULE_POSITIVE_INFINITE, 0, 0);
    } else {
        RedisModule_ZsetRangeNext(set);
    }
    if (RedisModule_ZsetRangeEndReached(set)) return NULL;
    return emq_own(cursor->take->cmd, RedisModule_ZsetRangeCurrentElement(set, &score));
}

static RedisModuleCallReply *zrange(struct take_cursor *cursor, long long first, long long last) {
    return RedisModule_Call(cursor->take->cmd->ctx, "ZRANGE", "!sll", cursor->set->name, first, last);
}

static RedisModuleString *id_from_reply(struct take_cursor *cursor, RedisModuleCallReply *ids, long long pos) {
    if (ids == NULL || RedisModule_CallReplyType(ids) != REDISMODULE_REPLY_ARRAY) return NULL;
    RedisModuleCallReply *id = RedisModule_CallReplyArrayElement(ids, (size_t)pos);
    return id == NULL ? NULL : emq_own(cursor->take->cmd, RedisModule_CreateStringFromCallReply(id));
}

static bool is_in_page(const struct take_cursor *cursor, long long pos) {
    return cursor->page != NULL && pos >= cursor->page_start && pos < cursor->page_end;
}

static RedisModuleString *id_from_page(struct take_cursor *cursor, long long pos) {
    enum { MAX_PAGE_SIZE = 500 };
    if (!is_in_page(cursor, pos)) {
        if (cursor->page != NULL) RedisModule_FreeCallReply(cursor->page);
        cursor->page_size = cursor->page_size == 0 ? EMQ_LINEAR_SEARCH : emq_min(2 * cursor->page_size, MAX_PAGE_SIZE);
        cursor->page_start = pos;
        cursor->page_end = pos + cursor->page_size;
        cursor->page = zrange(cursor, pos, cursor->page_end - 1);
    }
    return id_from_reply(cursor, cursor->page, pos - cursor->page_start);
}

static enum emq_head classify_job(void *context, long long pos, int slot) {
    struct take_cursor *cursor = context;
    struct take *take = cursor->take;
    if (cursor->paged_from < 0) cursor->paged_from = cursor->interleaver.run_start;
    bool paged = cursor->paged_from >= 0 && pos >= cursor->paged_from;
    RedisModuleString *id = paged ? id_from_page(cursor, pos) : next_id(cursor);
    struct emq_ready_job *job = &cursor->slot[slot];
    job->id = id;
    if (id == NULL) return EMQ_HEAD_NONE;
    if (take->bytes >= MAX_CLAIM_BYTES) return EMQ_HEAD_NONE; /* take_plan will decline, so copy no more payloads */
    enum emq_head head = emq_classify_head(take->cmd, id, job, &take->needs_repair);
    if (head != EMQ_HEAD_NONE && job->payload != NULL) take->bytes += emq_span_of(job->payload).len;
    return head;
}

static bool is_fresh(void *context, long long pos) {
    struct take_cursor *cursor = context;
    struct emq_cmd *cmd = cursor->take->cmd;
    RedisModuleString *id;
    /* The first call fetches a page that covers the linear search. Binary search fetches single ids. */
    if (cursor->page == NULL || is_in_page(cursor, pos)) {
        id = id_from_page(cursor, pos);
    } else {
        RedisModuleCallReply *reply = zrange(cursor, pos, pos);
        id = id_from_reply(cursor, reply, 0);
        if (reply != NULL) RedisModule_FreeCallReply(reply);
    }
    if (id == NULL) return true;
    struct emq_key *row = emq_open_row(cmd, emq_span_of(id));
    long long attempt_count, uncounted;
    if (!emq_to_counter(emq_hget(cmd, row, emq_interned[EMQ_ATTEMPTS]), 0, &attempt_count)) attempt_count = 0;
    if (!emq_to_counter(emq_hget(cmd, row, emq_interned[EMQ_UNSPENT]), 0, &uncounted)) uncounted = 0;
    return attempt_count <= uncounted;
}

static void remove_job(void *context, int slot, bool served) {
    struct take_cursor *cursor = context;
    struct take *take = cursor->take;
    struct emq_ready_job *job = &cursor->slot[slot];
    if (served && take->served < EMQ_MAX_CLAIM) take->jobs[take->served++] = *job;
    if (job->id != NULL && take->removal_count < MAX_ROWS) take->removals[take->removal_count++] = job->id;
}

static long long priority_end(void *context, int slot) {
    struct take_cursor *cursor = context;
    long long end = cursor->interleaver.size;
    double score;
    char max[32];
    if (!emq_zscore(cursor->set, cursor->slot[slot].id, &score)) return end;
    snprintf(max, sizeof max, "%.17g", score);
    RedisModuleCallReply *reply =
        RedisModule_Call(cursor->take->cmd->ctx, "ZCOUNT", "!scc", cursor->set->name, "-inf", max);
    if (reply == NULL) return end;
    if (RedisModule_CallReplyType(reply) == REDISMODULE_REPLY_INTEGER) end = RedisModule_CallReplyInteger(reply);
    RedisModule_FreeCallReply(reply);
    return end;
}

static const struct emq_lane_reader READER = {classify_job, is_fresh, remove_job, priority_end};

/* ---- Planning ---------------------------------------------------------------------------------------------------- */

static void plan_jobs(struct take *take) {
    struct emq_cmd *cmd = take->cmd;
    take->pending = emq_open_arg(cmd, TAKE_PENDING, EMQ_ZSET, true);
    take->fresh_next_key = emq_queue_key(cmd, EMQ_KEY_FRESH_NEXT);
    take->was_fresh_next = emq_sismember(cmd, take->fresh_next_key, emq_interned[EMQ_EMPTY]);

    struct take_cursor cursor = {.take = take, .set = take->pending, .paged_from = -1};
    long long reads_left = take->capacity + EXTRA_READS;
    emq_interleaver_init(&cursor.interleaver, &READER, &cursor, emq_length(take->pending), take->was_fresh_next);
    emq_interleaver_serve(&cursor.interleaver, take->capacity, &reads_left);
    if (cursor.iterating) RedisModule_ZsetRangeStop(cursor.set->handle);
    if (cursor.page != NULL) RedisModule_FreeCallReply(cursor.page);
    take->jobs_left = cursor.interleaver.waiting;
    take->fresh_next = cursor.interleaver.fresh_next && take->jobs_left > 0;
}

bool take_has_more(const struct take *take) { return take->jobs_left > 0 && take->served < take->free_slots; }

/* Return the lowest score of at least `from`, or infinity if there is none. */
static double first_score(struct emq_key *set, double from) {
    double score = REDISMODULE_POSITIVE_INFINITE;
    if (emq_length(set) == 0) return score;
    RedisModule_ZsetFirstInScoreRange(set->handle, from, REDISMODULE_POSITIVE_INFINITE, 0, 0);
    if (!RedisModule_ZsetRangeEndReached(set->handle)) {
        RedisModule_FreeString(NULL, RedisModule_ZsetRangeCurrentElement(set->handle, &score));
    }
    RedisModule_ZsetRangeStop(set->handle);
    return score;
}

/* Return when the next schedule or repeatable job is due. Entries more than a minute overdue are ignored, so one
 * that no worker can fire does not stop all workers from parking. */
static double next_schedule_time(struct emq_cmd *cmd) {
    enum { MAX_OVERDUE_MS = 60000 };
    if (!emq_queue_key_exists(cmd, EMQ_KEY_SCHEDULES) && !emq_queue_key_exists(cmd, EMQ_KEY_REPEAT))
        return REDISMODULE_POSITIVE_INFINITE;
    double from = (double)(emq_now(cmd) - MAX_OVERDUE_MS);
    double schedules = first_score(emq_queue_key(cmd, EMQ_KEY_SCHEDULES), from);
    double repeats = first_score(emq_queue_key(cmd, EMQ_KEY_REPEAT), from);
    return schedules < repeats ? schedules : repeats;
}

static void plan_parking(struct take *take, double due_ms) {
    struct emq_span watch = EMQ_EMPTY_SPAN;
    if (take->watch != NULL && emq_length(take->watch) > 0) {
        watch.ptr = RedisModule_StringDMA(take->watch->handle, &watch.len, REDISMODULE_READ);
        if (watch.ptr == NULL) watch = EMQ_EMPTY_SPAN;
    }
    take->may_park = true;
    take->next_due_ms = due_ms;
    take->parking = emq_plan_parking(due_ms, emq_now(take->cmd), take->max_wait_ms, take->timekeeper, watch);
}

static double next_opening(struct take *take) {
    bool is_held_back = emq_throttle_allows(&take->throttle.state, 1) == 0 &&
                        RedisModule_KeyExists(take->cmd->ctx, take->cmd->argv[TAKE_PENDING]);
    return is_held_back ? (double)emq_throttle_opens_at(&take->throttle.state) : REDISMODULE_POSITIVE_INFINITE;
}

bool take_plan_opening_wait(struct take *take) {
    double opening_ms = next_opening(take);
    if (take->may_park && opening_ms < take->next_due_ms) plan_parking(take, opening_ms);
    return take->served == take->size && opening_ms <= (double)(emq_now(take->cmd) + take->max_wait_ms);
}

static void load_parking(struct take *take) {
    struct emq_cmd *cmd = take->cmd;
    struct emq_key *schedule = emq_queue_key(cmd, EMQ_KEY_SCHEDULE);
    double due = first_score(schedule, REDISMODULE_NEGATIVE_INFINITE), repeats = next_schedule_time(cmd);
    double expiry = first_score(take->active, REDISMODULE_NEGATIVE_INFINITE);
    if (expiry < due) due = expiry;
    if (repeats < due) due = repeats;
    if (take->served > 0 && (double)(emq_now(cmd) + take->lease_ms) < due)
        due = (double)(emq_now(cmd) + take->lease_ms);
    if (take->timekeeper.len > 0) {
        take->watch = emq_queue_key(cmd, EMQ_KEY_WATCH);
    }
    plan_parking(take, due);
}

/* ---- Steps of a take --------------------------------------------------------------------------------------------- */

static bool parse_timekeeper(struct take *take) {
    enum { MAX_LEN = 64 };
    if (!emq_has_arg(take->cmd, TAKE_TIMEKEEPER)) return true;
    take->timekeeper = emq_arg(take->cmd, TAKE_TIMEKEEPER);
    bool valid = take->timekeeper.len <= MAX_LEN;
    for (size_t i = 0; valid && i < take->timekeeper.len; i++) {
        valid = take->timekeeper.ptr[i] >= '!' && take->timekeeper.ptr[i] <= '~';
    }
    if (!valid) {
        emq_reply_error_text(take->cmd, "ERR timekeeper must be 1 to 64 printable ASCII characters without spaces");
    }
    return valid;
}

static bool parse_numbers(struct take *take) {
    struct emq_cmd *cmd = take->cmd;
    enum { HOUR_MS = 3600000 };
    return emq_int_arg(cmd, TAKE_LEASE, "lease_ms", 1, EMQ_MAX_INT, &take->lease_ms) &&
           (!emq_has_arg(cmd, TAKE_SIZE) || emq_int_arg(cmd, TAKE_SIZE, "size", 1, EMQ_MAX_INT, &take->size)) &&
           (!emq_has_arg(cmd, TAKE_PARK) || emq_int_arg(cmd, TAKE_PARK, "park_ms", 1, HOUR_MS, &take->max_wait_ms));
}

static bool parse_claim_id(struct take *take) {
    enum { MAX_LEN = 16 };
    take->claim_id = emq_has_arg(take->cmd, TAKE_CLAIM_ID) ? take->cmd->argv[TAKE_CLAIM_ID] : NULL;
    if (take->claim_id == NULL || emq_span_of(take->claim_id).len <= MAX_LEN) return true;
    emq_reply_error_text(take->cmd, "ERR claim_id must have at most 16 bytes");
    return false;
}

bool take_parse_args(struct take *take) {
    if (!parse_numbers(take)) return false;
    take->size = emq_min(take->size, EMQ_MAX_CLAIM);
    if (emq_has_arg(take->cmd, TAKE_WAKEUPS)) take->wakeups = emq_arg(take->cmd, TAKE_WAKEUPS);
    take->is_prefetch = take->cmd->argc > TAKE_PREFETCH && emq_equal_cstr(take->cmd->argv[TAKE_PREFETCH], "1");
    return parse_timekeeper(take) && parse_claim_id(take);
}

/* Returns false if the queue is paused. */
static bool load_and_plan(struct take *take) {
    struct emq_cmd *cmd = take->cmd;
    struct emq_key *meta = emq_open_arg(cmd, TAKE_META, EMQ_HASH, false);
    if (emq_hget(cmd, meta, emq_interned[EMQ_PAUSED_FIELD]) != NULL) return false;
    take->active = emq_open_arg(cmd, TAKE_ACTIVE, EMQ_ZSET, true);
    take->wake = emq_open_arg(cmd, TAKE_WAKE, EMQ_LIST, true);
    long long queue_limit = emq_queue_limit(cmd, meta), lane_limit;
    /* No lane is served here, but the script fails if their limits are corrupt. */
    if (emq_queue_key_exists(cmd, EMQ_KEY_GLIMIT)) emq_load_lane_defaults(cmd, &lane_limit);
    emq_load_queue_throttle(cmd, meta, &take->throttle);
    take->free_slots = emq_throttle_allows(&take->throttle.state,
                                           queue_limit > 0 ? queue_limit - emq_length(take->active) : LLONG_MAX);
    take->capacity = emq_min(take->size, take->free_slots);
    if (take->capacity > 0) plan_jobs(take);
    return true;
}

static bool decline_if_lanes(struct emq_cmd *cmd) {
    if (RedisModule_KeyExists(cmd->ctx, cmd->argv[TAKE_RING])) {
        emq_decline(cmd, "a lane has jobs");
        return true;
    }
    return emq_decline_if_exists(cmd, EMQ_KEY_THROTTLED, "throttled") ||
           emq_decline_if_exists(cmd, EMQ_KEY_SHARE, "share");
}

enum take_status take_plan(struct take *take) {
    if (decline_if_lanes(take->cmd)) return TAKE_FAILED;
    bool paused = !load_and_plan(take);
    if (emq_reply_if_aborted(take->cmd)) return TAKE_FAILED;
    if (paused) return TAKE_PAUSED;
    if (take->needs_repair) {
        emq_decline(take->cmd, "a job is corrupt or misplaced");
        return TAKE_FAILED;
    }
    if (take->bytes >= MAX_CLAIM_BYTES) {
        emq_decline(take->cmd, "the payloads are too large for one claim");
        return TAKE_FAILED;
    }
    return TAKE_PLANNED;
}

static bool take_begin_writes(struct take *take) {
    enum { BOOKKEEPING_STRINGS = 24 };
    return emq_begin_writes(take->cmd, (size_t)take->served + BOOKKEEPING_STRINGS);
}

bool take_plan_parking(struct take *take) {
    if (take->served < take->size && !take_has_more(take)) load_parking(take);
    return take_begin_writes(take);
}

/* The struct is large, so its arrays are deliberately left uninitialized. */
void take_init(struct take *take, struct emq_cmd *cmd) {
    take->cmd = cmd;
    take->size = 1;
    take->max_wait_ms = 1000;
    take->may_park = false;
    take->wakeups = take->timekeeper = EMQ_EMPTY_SPAN;
    take->capacity = take->jobs_left = 0;
    take->parking = (struct emq_parking){false, 0, false, false, 0};
    take->watch = NULL;
    take->served = take->removal_count = 0;
    take->bytes = 0;
    take->needs_repair = false;
}
