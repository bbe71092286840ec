/* Reads and writes rate limits, timed pauses and the `throttled` set. See docs/protocol/limits.md.
 *
 * Keys of the wrong type count as missing. Without a usable `throttled` key, no lane is limited. */
#ifndef EMQ_QUEUE_LIMITS_H
#define EMQ_QUEUE_LIMITS_H

#include "core/types.h"

#define EMQ_MAX_REOPENED 100 /* throttled lanes that one claim returns to the ring */

struct emq_queue_throttle {
    struct emq_throttle state;
    struct emq_key *bucket;
};

void emq_load_queue_throttle(struct emq_cmd *cmd, struct emq_key *meta, struct emq_queue_throttle *throttle);

/* Take a permit for each job and store the bucket. */
void emq_start_jobs(struct emq_cmd *cmd, struct emq_queue_throttle *throttle, long long jobs);

/* Load the lane's throttle, its default concurrency limit and its entry in `throttled`. */
void emq_load_lane_limits(struct emq_cmd *cmd, struct emq_lane_ref *lane);

/* Write the lane's bucket and its entry in `throttled`. Returns whether it now waits for an earlier time. */
bool emq_flush_lane_limits(struct emq_cmd *cmd, struct emq_lane_ref *lane);

/* Find the throttled lanes whose time has come, before loading any lane, and return their number. A claim treats them
 * as the end of the ring. `groups` must outlive all loading. */
long long emq_plan_reopen(struct emq_cmd *cmd, RedisModuleString *groups[EMQ_MAX_REOPENED]);

/* Return the entry at `pos` of the ring followed by the lanes to reopen, or NULL. */
RedisModuleString *emq_ring_entry(struct emq_cmd *cmd, struct emq_key *ring, long long pos);

/* Move the lanes that emq_plan_reopen found to the ring. */
void emq_reopen_lanes(struct emq_cmd *cmd, struct emq_key *ring);

#endif
