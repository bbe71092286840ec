/* Loads lanes, moves jobs in and out of them, and writes the resulting bookkeeping.
 *
 * Changes accumulate in memory until emq_flush_lanes, which updates each shared key for many lanes at once. */
#ifndef EMQ_QUEUE_LANE_STATE_H
#define EMQ_QUEUE_LANE_STATE_H

#include "core/types.h"

/* Read and validate a lane. Repeated calls return the same object. */
struct emq_lane_ref *emq_load_lane(struct emq_cmd *cmd, RedisModuleString *group);

/* Record the free slots below the queue concurrency limit, so that ending a lease can wake a worker. */
void emq_load_free_slots(struct emq_cmd *cmd, struct emq_key *active);

void emq_add_to_lane(struct emq_cmd *cmd, struct emq_lane_ref *lane, RedisModuleString *id, int priority);
bool emq_remove_from_lane(struct emq_cmd *cmd, struct emq_lane_ref *lane, RedisModuleString *id);

/* Mark a job as pending and add it to its lane, at its row's priority. */
void emq_make_ready(struct emq_cmd *cmd, struct emq_key *row, RedisModuleString *id, struct emq_lane_ref *lane);

/* Write in-flight counts, ring membership, the lane registry and wake-ups. Call once, after all job moves. */
void emq_flush_lanes(struct emq_cmd *cmd);

#endif
