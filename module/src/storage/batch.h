/* Helpers for commands that handle up to EMQ_MAX_BATCH jobs.
 *
 * All jobs are validated before the first write. A bulk write is replicated as one command, as in the Lua scripts. */
#ifndef EMQ_STORAGE_BATCH_H
#define EMQ_STORAGE_BATCH_H

#include "core/types.h"

#define EMQ_MAX_BATCH 1000

/* Count the jobs in the arguments from `first_pos` on. Replies and returns false if there are too many. */
bool emq_batch_count(struct emq_cmd *cmd, int first_pos, int args_per_job, uint32_t *count);

/* Open the row of the job id at argument `pos`. Sets `duplicate` if this command already opened it. */
struct emq_key *emq_batch_row(struct emq_cmd *cmd, int pos, bool for_write, bool *duplicate);

/* Batch versions of emq_zadd and emq_zrem. emq_zadd_all returns the number of new members. */
uint32_t emq_zadd_all(struct emq_cmd *cmd, struct emq_key *key, long long score, RedisModuleString **ids,
                      uint32_t count);
void emq_zrem_all(struct emq_cmd *cmd, struct emq_key *key, RedisModuleString **ids, uint32_t count);

/* A member of a ready set. Its score is the negative of its priority. */
struct emq_ready_entry {
    RedisModuleString *id;
    int priority;
};

/* Add jobs to a ready set with one ZADD, and return the number of new members. */
uint32_t emq_add_to_ready_set(struct emq_cmd *cmd, struct emq_key *set, const struct emq_ready_entry *entries,
                              uint32_t count);

struct emq_lane_job {
    struct emq_lane_ref *lane;
    struct emq_ready_entry entry;
};

/* Add jobs to their lanes with one ZADD per lane. */
void emq_add_to_lanes(struct emq_cmd *cmd, const struct emq_lane_job *jobs, uint32_t count);

/* Delete jobs and their auxiliary keys. The rows must exist and be distinct. */
void emq_delete_jobs(struct emq_cmd *cmd, struct emq_key **rows, uint32_t count);

#endif
