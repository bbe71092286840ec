/* Pure decisions about lanes and wake-ups. See lanes.h. */
#include "policy/lanes.h"

#include <limits.h>

#include "util/min.h"

long long emq_free_lane_slots(const struct emq_lane *lane) {
    if (lane->limited) return lane->limit - lane->in_flight;
    return lane->default_limit > 0 ? lane->default_limit - lane->in_flight : LLONG_MAX;
}

bool emq_is_unblocked(const struct emq_lane *lane) {
    return lane->depth > 0 && !lane->paused && !(lane->limited && lane->in_flight >= lane->limit);
}

/* The number of waiting jobs that the lane's limits allow to start. */
long long emq_servable_count(const struct emq_lane *lane) {
    long long count = emq_throttle_allows(&lane->throttle, emq_min(lane->depth, emq_free_lane_slots(lane)));
    return count > 0 && !lane->paused ? count : 0;
}

bool emq_is_serviceable(const struct emq_lane *lane) { return emq_servable_count(lane) > 0; }

/* The count stops at 0. */
void emq_decrement_in_flight(struct emq_lane *lane) {
    lane->in_flight = lane->in_flight > 0 ? lane->in_flight - 1 : 0;
    lane->in_flight_changed = true;
}

struct emq_lane_update emq_plan_lane_update(const struct emq_lane *lane) {
    struct emq_lane_update update = {EMQ_COUNT_KEEP, EMQ_RING_KEEP, EMQ_REGISTRY_KEEP, 0};
    if (lane->in_flight_changed) update.count = lane->in_flight > 0 ? EMQ_COUNT_SET : EMQ_COUNT_DROP;
    long long servable = emq_servable_count(lane);
    if (servable > lane->initial_servable) update.wakeups = servable - lane->initial_servable;
    if (servable > 0 && !lane->on_ring) update.ring = EMQ_RING_ENTER;
    if (servable == 0 && lane->on_ring) update.ring = EMQ_RING_LEAVE;
    bool has_jobs = lane->depth > 0 || lane->in_flight > 0;
    if (has_jobs != lane->registered) update.registered = has_jobs ? EMQ_REGISTRY_ADD : EMQ_REGISTRY_REMOVE;
    return update;
}

/* One wake-up per lane that entered the ring. If the list was empty, one more covers the remaining count. */
struct emq_wake_plan emq_plan_wakeups(long long existing, long long entered, long long wakeups) {
    struct emq_wake_plan plan = {0, 0, false};
    if ((entered <= 0 && wakeups <= 0) || (existing > 0 && entered == 0)) return plan;
    plan.ones = emq_min(entered, EMQ_MAX_QUEUED_WAKEUPS);
    if (existing == 0 && wakeups > plan.ones) {
        plan.ones = emq_min(entered, EMQ_MAX_QUEUED_WAKEUPS - 1);
        plan.rest = emq_min(wakeups - plan.ones, EMQ_MAX_WAKEUPS);
    }
    plan.trim = existing + plan.ones + (plan.rest ? 1 : 0) > EMQ_MAX_QUEUED_WAKEUPS;
    return plan;
}
