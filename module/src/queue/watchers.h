/* Notifies clients that are waiting for a job to finish.
 *
 * This runs after the job is written and cannot fail the command. Messages that the user may not publish are
 * dropped. */
#ifndef EMQ_QUEUE_WATCHERS_H
#define EMQ_QUEUE_WATCHERS_H

#include "core/types.h"

struct emq_job_event {
    RedisModuleString *id, *attempts, *body; /* body is the result or the error */
    bool completed;                          /* false if the job is dead */
};

/* Publish the event. `watchers` is the row's field of that name and may be NULL. */
void emq_notify_watchers(struct emq_cmd *cmd, RedisModuleString *watchers, const struct emq_job_event *event);

/* Publish a job's dead event and clear its watchers, so they are notified only once. */
void emq_notify_dead(struct emq_cmd *cmd, struct emq_key *row, RedisModuleString *id, RedisModuleString *error);

#endif
