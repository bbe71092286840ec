/* Notifies clients that are waiting for a job to finish.
 *
 * This runs after the job is written and cannot fail the command. Messages that the user may not publish are
 * dropped. */
#ifndef EMQ_QUEUE_WATCHERS_H
#define EMQ_QUEUE_WATCHERS_H

#include "core/types.h"

struct emq_job_event {
    RedisModuleString *id, *attempts, *result;
};

/* Publish the event. `watchers` is the row's field of that name and may be NULL. */
void emq_notify_watchers(struct emq_cmd *cmd, RedisModuleString *watchers, const struct emq_job_event *event);

#endif
