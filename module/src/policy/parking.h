/* Decides how long an idle worker may park and how many wake-ups a woken worker forwards.
 *
 * Only one idle worker, the timekeeper, wakes up for the next due time. The others park for their full timeout. */
#ifndef EMQ_POLICY_PARKING_H
#define EMQ_POLICY_PARKING_H

#include <stdbool.h>

#include "util/span.h"

struct emq_parking {
    bool due; /* maintenance is already due */
    long long wait_ms;
    bool watches;      /* the caller is the timekeeper until until_ms */
    bool is_new_watch; /* it did not already hold that exact watch */
    long long until_ms;
};

/* `next_due_ms` is the next due time or lease expiry, or infinity. `timekeeper` is the caller's name and may be empty.
 * `watch` is the value of the `watch` key. */
struct emq_parking emq_plan_parking(double next_due_ms, long long now_ms, long long max_wait_ms,
                                    struct emq_span timekeeper, struct emq_span watch);

/* Return how many wake-ups a worker passes on after claiming `claimed` jobs, with at least `left` remaining. */
long long emq_wakeups_to_forward(struct emq_span wakeups, long long claimed, long long left);

#endif
