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

/* Classify an id from lane `group` (NULL for the flat set). Fills `job` if it can be leased. Sets `needs_repair` if
 * the job is corrupt or in the wrong ready set. */
enum emq_head emq_classify_head(struct emq_cmd *cmd, RedisModuleString *id, RedisModuleString *group,
                                struct emq_ready_job *job, bool *needs_repair);

/* With `is_prefetch`, also copy each token to the field `prefetched`. */
void emq_lease_all(struct emq_cmd *cmd, struct emq_key *active, struct emq_ready_job *jobs, uint32_t count,
                   long long lease_ms, bool is_prefetch);

/* Return the queue concurrency limit, or 0 if there is none. */
long long emq_queue_limit(struct emq_cmd *cmd, struct emq_key *meta);

void emq_reply_job(struct emq_cmd *cmd, const struct emq_ready_job *job);

#endif
