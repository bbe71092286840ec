/* Pure decisions about lanes and wake-ups. queue/lane_state.c does the reading and writing. */
#ifndef EMQ_POLICY_LANES_H
#define EMQ_POLICY_LANES_H

#include <stdbool.h>

#include "policy/throttle.h"

#define EMQ_MAX_QUEUED_WAKEUPS 64
#define EMQ_MAX_WAKEUPS 1000

/* The state of one lane, including changes made by the running command. */
struct emq_lane {
    long long depth;            /* waiting jobs */
    long long in_flight;        /* active jobs */
    long long limit;            /* concurrency limit, if `limited` */
    long long initial_servable; /* emq_servable_count when the lane was loaded */
    long long default_limit;    /* applies if it is positive and the lane is not `limited` */
    struct emq_throttle throttle;
    double throttled_until;     /* the lane's score in `throttled`, if it is there */
    bool throttled;
    bool limited;
    bool paused;
    bool on_ring;
    bool registered; /* listed in the `lanes` key */
    bool in_flight_changed;
};

/* The writes a lane needs at the end of a command. */
struct emq_lane_update {
    enum { EMQ_COUNT_KEEP, EMQ_COUNT_SET, EMQ_COUNT_DROP } count;
    enum { EMQ_RING_KEEP, EMQ_RING_ENTER, EMQ_RING_LEAVE } ring;
    enum { EMQ_REGISTRY_KEEP, EMQ_REGISTRY_ADD, EMQ_REGISTRY_REMOVE } registered;
    long long wakeups; /* jobs that became servable */
};

/* Push `ones` wake-ups of "1", then one of `rest` unless it is 0. If `trim` is set, trim the list to
 * EMQ_MAX_QUEUED_WAKEUPS. */
struct emq_wake_plan {
    long long ones, rest;
    bool trim;
};

/* Return the free slots under the lane's own or default concurrency limit; LLONG_MAX if it has neither. */
long long emq_free_lane_slots(const struct emq_lane *lane);

/* Return whether the lane would be serviceable without its throttle and the default concurrency limit. */
bool emq_is_unblocked(const struct emq_lane *lane);

long long emq_servable_count(const struct emq_lane *lane);
bool emq_is_serviceable(const struct emq_lane *lane);
void emq_decrement_in_flight(struct emq_lane *lane);
struct emq_lane_update emq_plan_lane_update(const struct emq_lane *lane);
struct emq_wake_plan emq_plan_wakeups(long long existing, long long entered, long long wakeups);

#endif
