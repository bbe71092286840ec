/* Classifies and leases the jobs at the head of a ready set.
 *
 * Classification only reads, so a claim that fails consumes nothing. A ghost is an id without a job row. */
#ifndef EMQ_QUEUE_HEADS_H
#define EMQ_QUEUE_HEADS_H

#include "core/types.h"
#include "policy/interleave.h"
#include "policy/rotation.h"

#define EMQ_MAX_ROWS EMQ_MAX_WINDOW /* rows one claim may read */

/* A job that can be leased. */
struct emq_ready_job {
    struct emq_key *row;
    RedisModuleString *id, *payload; /* payload may be NULL */
    RedisModuleString *name;         /* lane name for the reply; empty for the flat set */
    long long attempt_count;
};

/* A job that cannot be leased because it is corrupt or in the wrong ready set. */
struct emq_skipped_job {
    struct emq_key *row; /* NULL if the row is not a hash */
    RedisModuleString *id, *group;
    struct emq_lane_ref *destination;
    struct emq_error error;
    bool is_misplaced, relocate;
};

struct emq_skipped {
    uint32_t count, relocated;
    struct emq_skipped_job jobs[EMQ_MAX_ROWS];
};

/* Classify an id from lane `group` (NULL for the flat set). Fills `job` if it can be leased; otherwise adds it to
 * `skipped`, unless it is a ghost. */
enum emq_head emq_classify_head(struct emq_cmd *cmd, RedisModuleString *id, RedisModuleString *group,
                                struct emq_ready_job *job, struct emq_skipped *skipped);

/* Decide whether each skipped job is relocated or dead-lettered. Call before the first write. */
struct emq_error emq_plan_skipped(struct emq_cmd *cmd, struct emq_skipped *skipped);

/* Upper bound on the strings that a claim creates while writing. */
size_t emq_claim_string_count(uint32_t served, const struct emq_skipped *skipped);

/* Apply emq_plan_skipped, after the ids have been removed from their ready set. */
void emq_move_skipped(struct emq_cmd *cmd, struct emq_skipped *skipped);

/* With `is_prefetch`, also copy each token to the field `prefetched`. */
void emq_lease_all(struct emq_cmd *cmd, struct emq_key *active, struct emq_ready_job *jobs, uint32_t count,
                   long long lease_ms, bool is_prefetch);

/* Return the queue concurrency limit, or 0 if there is none. */
long long emq_queue_limit(struct emq_cmd *cmd, struct emq_key *meta);

/* Emit the dead-lettered ids as an array. */
void emq_reply_corrupt_ids(struct emq_cmd *cmd, const struct emq_skipped *skipped);

void emq_reply_job(struct emq_cmd *cmd, const struct emq_ready_job *job, bool with_lane);

#endif
