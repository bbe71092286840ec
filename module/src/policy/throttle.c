/* Token bucket arithmetic. See throttle.h. */
#include "policy/throttle.h"

#include <stdio.h>

#include "util/parse.h"

/* These bounds keep the Lua scripts exact in double precision, and rule out overflow here. */
#define MAX_COUNT 1000000000000LL
#define MAX_BUCKET_SIZE 500000000000000LL
#define MAX_DEBT 1e15

/* Parse exactly `count` non-negative integers that are separated by single spaces. */
static bool parse_numbers(struct emq_span text, long long *numbers, int count) {
    size_t start = 0;
    for (int i = 0; i < count; i++) {
        size_t end = start;
        while (end < text.len && text.ptr[end] != ' ') end++;
        if (end == start || !emq_parse_counter(text.ptr + start, end - start, &numbers[i]) || numbers[i] < 0)
            return false;
        start = end + 1;
    }
    return start == text.len + 1;
}

static bool is_valid_rate(long long count, long long period, long long burst) {
    return count >= 1 && period >= 1 && burst >= 1 && count <= MAX_COUNT && burst <= MAX_BUCKET_SIZE / period;
}

static long long parse_debt(const struct emq_throttle *throttle, struct emq_span bucket) {
    enum { COUNT, PERIOD, BURST, REST, FULL_AT, FIELDS };
    long long stored[FIELDS];
    if (!parse_numbers(bucket, stored, FIELDS) || !is_valid_rate(stored[COUNT], stored[PERIOD], stored[BURST]))
        return 0;
    double debt = (double)(stored[FULL_AT] - throttle->now_ms) * (double)stored[COUNT] + (double)stored[REST];
    if (debt <= 0 || debt > MAX_DEBT) return 0;
    if (stored[COUNT] == throttle->count && stored[PERIOD] == throttle->period && stored[BURST] == throttle->burst)
        return (long long)debt;
    /* The rate has changed. Keep one permit, because this debt only shrinks at the old rate until it is saved. */
    long long used = ((long long)debt + stored[PERIOD] - 1) / stored[PERIOD];
    return (used < throttle->burst ? used : throttle->burst - 1) * throttle->period;
}

struct emq_throttle emq_parse_throttle(struct emq_span rate, struct emq_span bucket, long long paused_until_ms,
                                       long long now_ms) {
    bool is_paused = paused_until_ms > now_ms;
    struct emq_throttle throttle = {.applies = is_paused, .now_ms = now_ms, .paused_until_ms = paused_until_ms};
    long long parts[3];
    if (!parse_numbers(rate, parts, 3) || !is_valid_rate(parts[0], parts[1], parts[2])) return throttle;
    throttle.applies = true;
    throttle.count = parts[0];
    throttle.period = parts[1];
    throttle.burst = parts[2];
    throttle.debt = parse_debt(&throttle, bucket);
    long long permits = (throttle.burst * throttle.period - throttle.debt) / throttle.period;
    throttle.left = is_paused || permits < 0 ? 0 : permits;
    return throttle;
}

void emq_throttle_start(struct emq_throttle *throttle, long long jobs) {
    if (!throttle->applies) return;
    throttle->left -= jobs;
    throttle->debt += jobs * throttle->period;
    throttle->changed = throttle->changed || jobs > 0;
}

long long emq_throttle_opens_at(const struct emq_throttle *throttle) {
    long long excess = throttle->count > 0 ? throttle->debt - (throttle->burst - 1) * throttle->period : 0;
    long long refill_ms = throttle->now_ms + (excess > 0 ? (excess + throttle->count - 1) / throttle->count : 0);
    return refill_ms > throttle->paused_until_ms ? refill_ms : throttle->paused_until_ms;
}

long long emq_format_bucket(const struct emq_throttle *throttle, char text[EMQ_BUCKET_TEXT_SIZE]) {
    long long full_at_ms = throttle->now_ms + throttle->debt / throttle->count;
    snprintf(text, EMQ_BUCKET_TEXT_SIZE, "%lld %lld %lld %lld %lld", throttle->count, throttle->period, throttle->burst,
             throttle->debt % throttle->count, full_at_ms);
    return full_at_ms;
}
