/* Reads and writes rate limits, timed pauses and the `throttled` set. See limits.h. */
#include "queue/limits.h"

#include <string.h>

#include "core/context.h"
#include "core/memory.h"
#include "core/text.h"
#include "policy/lanes.h"
#include "policy/throttle.h"
#include "storage/batch.h"
#include "storage/keys.h"
#include "storage/write.h"

#define BUCKET_GRACE_MS 1000
#define MAX_TIME_MS 1e15

static bool is_unlimited(struct emq_span rate) {
    struct emq_span word = emq_literal("unlimited");
    return rate.len == word.len && memcmp(rate.ptr, word.ptr, word.len) == 0;
}

static struct emq_throttle load_throttle(struct emq_cmd *cmd, RedisModuleString *rate, struct emq_key *bucket,
                                         long long paused_until_ms) {
    struct emq_span stored = EMQ_EMPTY_SPAN;
    if (bucket != NULL) emq_queue_key(cmd, EMQ_KEY_EXPIRIES); /* Opening it can fail, so do that before any write. */
    if (bucket != NULL && !bucket->wrong_type && !emq_is_absent(bucket)) {
        stored.ptr = RedisModule_StringDMA(bucket->handle, &stored.len, REDISMODULE_READ);
        if (stored.ptr == NULL) stored = EMQ_EMPTY_SPAN;
    }
    struct emq_span text = rate != NULL ? emq_span_of(rate) : EMQ_EMPTY_SPAN;
    struct emq_throttle throttle = emq_parse_throttle(text, stored, paused_until_ms, emq_now(cmd));
    if (rate != NULL && throttle.count == 0 && !is_unlimited(text)) emq_note_corruption(cmd);
    return throttle;
}

static void save_bucket(struct emq_cmd *cmd, const struct emq_throttle *throttle, struct emq_key *bucket) {
    char text[EMQ_BUCKET_TEXT_SIZE];
    if (!throttle->changed || bucket == NULL) return;
    long long full_at_ms = emq_format_bucket(throttle, text);
    emq_set_and_list(cmd, bucket, emq_literal(text), full_at_ms + BUCKET_GRACE_MS);
}

/* ---- The queue --------------------------------------------------------------------------------------------------- */

void emq_load_queue_throttle(struct emq_cmd *cmd, struct emq_key *meta, struct emq_queue_throttle *throttle) {
    RedisModuleString *rate = emq_hget(cmd, meta, emq_interned[EMQ_RATE]);
    RedisModuleString *pause = emq_hget(cmd, meta, emq_interned[EMQ_PAUSED_UNTIL]);
    long long paused_until_ms;
    *throttle = (struct emq_queue_throttle){.bucket = NULL};
    if (rate == NULL && pause == NULL) return;
    if (!emq_to_counter(pause, 0, &paused_until_ms)) paused_until_ms = 0;
    if (rate != NULL) throttle->bucket = emq_open_in_queue(cmd, "bucket", EMQ_STRING, true);
    throttle->state = load_throttle(cmd, rate, throttle->bucket, paused_until_ms);
}

void emq_start_jobs(struct emq_cmd *cmd, struct emq_queue_throttle *throttle, long long jobs) {
    emq_throttle_start(&throttle->state, jobs);
    save_bucket(cmd, &throttle->state, throttle->bucket);
}

/* ---- Lanes ------------------------------------------------------------------------------------------------------- */

bool emq_load_lane_defaults(struct emq_cmd *cmd, long long *default_limit) {
    if (cmd->lane_limits == EMQ_LIMITS_UNKNOWN) {
        /* The marker is in a key that loading a lane opens anyway. */
        bool found = emq_hget(cmd, emq_queue_key(cmd, EMQ_KEY_GLIMIT), emq_interned[EMQ_EMPTY]) != NULL;
        cmd->lane_limits = found ? EMQ_LIMITS_FOUND : EMQ_LIMITS_NONE;
    }
    if (cmd->lane_limits == EMQ_LIMITS_NONE) return false;
    emq_load_counter(cmd, emq_queue_key(cmd, EMQ_KEY_GDEFAULTS), emq_interned[EMQ_CONCURRENCY], default_limit);
    return true;
}

void emq_load_lane_limits(struct emq_cmd *cmd, struct emq_lane_ref *lane) {
    struct emq_lane *state = &lane->state;
    if (!emq_load_lane_defaults(cmd, &state->default_limit)) return;
    struct emq_key *defaults = emq_queue_key(cmd, EMQ_KEY_GDEFAULTS);
    RedisModuleString *rate = emq_hget(cmd, emq_queue_key(cmd, EMQ_KEY_GRATE), lane->group);
    if (rate == NULL) rate = emq_hget(cmd, defaults, emq_interned[EMQ_RATE]);
    struct emq_key *bucket = NULL;
    if (rate != NULL) bucket = emq_open_derived(cmd, "bucket:", lane->entry.name, "", EMQ_STRING, true);
    double until;
    bool has_pause =
        emq_zscore(emq_queue_key(cmd, EMQ_KEY_GPAUSES), lane->group, &until) && until > 0 && until < MAX_TIME_MS;
    state->throttle = load_throttle(cmd, rate, bucket, has_pause ? (long long)until : 0);
    state->throttled = emq_zscore(emq_queue_key(cmd, EMQ_KEY_THROTTLED), lane->group, &state->throttled_until);
}

bool emq_flush_lane_limits(struct emq_cmd *cmd, struct emq_lane_ref *lane) {
    const struct emq_lane *state = &lane->state;
    if (cmd->lane_limits != EMQ_LIMITS_FOUND) return false;
    struct emq_key *throttled = emq_queue_key(cmd, EMQ_KEY_THROTTLED);
    if (emq_is_serviceable(state) || !emq_is_unblocked(state)) {
        if (state->throttled) emq_zrem(cmd, throttled, lane->group);
        return false;
    }
    bool is_timed = emq_free_lane_slots(state) > 0;
    double until = is_timed ? (double)emq_throttle_opens_at(&state->throttle) : REDISMODULE_POSITIVE_INFINITE;
    if (!state->throttled || until != state->throttled_until) emq_zadd_time(cmd, throttled, until, lane->group);
    return is_timed && (!state->throttled || until < state->throttled_until);
}
