/* Backlog limits of a queue and its lanes. See docs/protocol/backlog.md and load_backlog.lua. */
#ifndef EMQ_QUEUE_BACKLOG_H
#define EMQ_QUEUE_BACKLOG_H

#include "core/types.h"

#define EMQ_BACKLOG_STRINGS 4 /* what emq_save_backlog adds to the argument of emq_begin_writes */

/* The limits and the count of one command. Without a queue limit, `limit` is 0 and nothing is counted. */
struct emq_backlog {
    bool has_limits;
    long long limit, lane_limit;
    long long size, total; /* both include the jobs admitted so far */
    long long counted, pass_total, pass_left;
    RedisModuleString *cursor;
};

/* The limit that a job has reached. `limit` is 0 if the job was admitted, and `group` NULL for the queue's limit. */
struct emq_rejection {
    RedisModuleString *group;
    long long size, limit;
};

bool emq_has_backlog_limits(struct emq_cmd *cmd);

/* Read the limits for a command that wants to add up to `wanted` jobs. */
struct emq_backlog emq_load_backlog(struct emq_cmd *cmd, long long wanted);

/* Reserve room for a job. Call this before adding any job to `lane`, which is NULL for the flat set. */
struct emq_rejection emq_admit_job(struct emq_cmd *cmd, struct emq_backlog *backlog, struct emq_lane_ref *lane);

/* Store the count, even if no job was admitted. */
void emq_save_backlog(struct emq_cmd *cmd, const struct emq_backlog *backlog);

int emq_reply_full(struct emq_cmd *cmd, struct emq_rejection rejection);

#endif
