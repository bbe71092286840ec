/* Updates a parent job, exactly once, when one of its children completes or dies.
 *
 * A parent in another queue is notified through the outbox. */
#ifndef EMQ_QUEUE_FLOWS_H
#define EMQ_QUEUE_FLOWS_H

#include "core/types.h"

struct emq_parent {
    bool exists;
    RedisModuleString *id;
    RedisModuleString *queue; /* NULL if the parent is in this queue */
    struct emq_key *row, *processed, *failed, *unsuccessful, *dependencies;
    struct emq_lane_ref *lane;
    RedisModuleString *parent, *parent_queue; /* the grandparent, if any */
    bool failure_ignored;                     /* the parent's own parent_policy is "id" */
};

/* Read and validate everything needed to notify a parent. `queue` may be NULL. */
struct emq_error emq_load_parent(struct emq_cmd *cmd, RedisModuleString *parent, RedisModuleString *queue,
                                 struct emq_parent *loaded);

void emq_child_completed(struct emq_cmd *cmd, struct emq_parent *parent, RedisModuleString *id,
                         RedisModuleString *result);
void emq_child_died(struct emq_cmd *cmd, struct emq_parent *parent, RedisModuleString *id, bool ignored,
                    RedisModuleString *reason);

/* Tell the parent, if any, that a job is about to be buried as corrupt. This always goes through the outbox. */
void emq_report_corrupt(struct emq_cmd *cmd, struct emq_key *row);

#endif
