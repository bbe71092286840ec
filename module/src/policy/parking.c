/* Decides how long an idle worker may park and how many wake-ups a woken worker forwards. See parking.h. */
#include "policy/parking.h"

#include <string.h>

#include "policy/lanes.h"
#include "util/parse.h"

#define MAX_WAKEUP_COUNT 1000000 /* larger wake-ups count as 1 */

static bool is_space(char byte) { return byte == ' ' || (byte >= '\t' && byte <= '\r'); }

static bool equals(struct emq_span text, const char *other, size_t len) {
    return text.len == len && memcmp(text.ptr, other, len) == 0;
}

/* Parse "<timekeeper> <ms>". Returns false if the value is malformed. */
static bool parse_watch(struct emq_span watch, struct emq_span *name, double *until) {
    size_t pos = 0;
    while (pos < watch.len && !is_space(watch.ptr[pos])) pos++;
    if (pos == 0 || pos + 1 >= watch.len || watch.ptr[pos] != ' ') return false;
    *name = (struct emq_span){watch.ptr, pos};
    *until = 0;
    for (pos++; pos < watch.len; pos++) {
        if (watch.ptr[pos] < '0' || watch.ptr[pos] > '9') return false;
        *until = *until * 10 + (watch.ptr[pos] - '0');
    }
    return true;
}

struct emq_parking emq_plan_parking(double next_due_ms, long long now_ms, long long max_wait_ms,
                                    struct emq_span timekeeper, struct emq_span watch) {
    struct emq_parking parking = {false, 0, false, false, 0};
    if (next_due_ms <= (double)now_ms) {
        parking.due = true;
        return parking;
    }
    parking.wait_ms = max_wait_ms;
    if (next_due_ms > (double)(now_ms + max_wait_ms)) return parking;
    long long due_ms = (long long)next_due_ms;
    if ((double)due_ms < next_due_ms) due_ms++;
    struct emq_span name;
    double until;
    bool has_watch = timekeeper.len > 0 && parse_watch(watch, &name, &until);
    bool is_own = has_watch && equals(name, timekeeper.ptr, timekeeper.len);
    if (has_watch && !is_own && until > (double)now_ms && until <= (double)due_ms) return parking;
    parking.wait_ms = due_ms - now_ms;
    parking.watches = timekeeper.len > 0;
    parking.is_new_watch = parking.watches && !(is_own && until == (double)due_ms);
    parking.until_ms = due_ms;
    return parking;
}

long long emq_wakeups_to_forward(struct emq_span wakeups, long long claimed, long long left) {
    if (wakeups.len == 0) return 0;
    if (equals(wakeups, "beat", 4)) {
        if (claimed == 0) return 0;
        return left < EMQ_MAX_WAKEUPS ? left : EMQ_MAX_WAKEUPS;
    }
    long long received;
    if (!emq_parse_counter(wakeups.ptr, wakeups.len, &received) || received < 1 || received > MAX_WAKEUP_COUNT)
        received = 1;
    long long rest = received - (claimed > 1 ? claimed : 1);
    return rest > 0 ? rest : 0;
}
