/* The read phase of EMQ.TAKE, which connects the policy layer to the keyspace.
 *
 * The steps are take_init, take_parse_args, take_plan, take_plan_parking, take_write and take_reply. A step that
 * returns false or TAKE_FAILED has already replied, and ends the command. */
#ifndef EMQ_COMMANDS_TAKE_PLAN_H
#define EMQ_COMMANDS_TAKE_PLAN_H

#include "core/types.h"
#include "policy/interleave.h"
#include "policy/parking.h"
#include "queue/heads.h"
#include "queue/limits.h"

#define EXTRA_READS 100 /* rows that may be read beyond the capacity */
#define MAX_ROWS (EMQ_MAX_CLAIM + EXTRA_READS)
#define MAX_CLAIM_BYTES ((size_t)4 * 1024 * 1024) /* as in load_candidate.lua */

/* Positions of the keys and arguments. */
enum {
    TAKE_RING,
    TAKE_PENDING,
    TAKE_ACTIVE,
    TAKE_META,
    TAKE_WAKE,
    TAKE_DEAD,
    TAKE_BASE,
    TAKE_LEASE,
    TAKE_SIZE,
    TAKE_WAKEUPS,
    TAKE_TIMEKEEPER,
    TAKE_PARK,
    TAKE_PREFETCH,
    TAKE_CLAIM_ID
};

enum take_status { TAKE_FAILED, TAKE_PAUSED, TAKE_PLANNED };

struct take {
    struct emq_cmd *cmd;
    long long lease_ms, size, max_wait_ms;
    bool is_prefetch;
    RedisModuleString *claim_id; /* NULL if there is none */
    struct emq_span wakeups, timekeeper;
    struct emq_key *active, *wake, *watch;
    struct emq_key *pending, *fresh_next_key; /* open only if capacity > 0 */
    long long free_slots, capacity;           /* free_slots is LLONG_MAX if unlimited */
    long long jobs_left;                      /* after this take */
    bool was_fresh_next, fresh_next;          /* whether the flat set is in `fresh_next`, before and after */
    struct emq_parking parking;
    bool may_park;      /* `parking` was planned */
    double next_due_ms; /* what `parking` is based on */
    struct emq_queue_throttle throttle;
    uint32_t served, removal_count;
    struct emq_ready_job jobs[EMQ_MAX_CLAIM];
    RedisModuleString *removals[MAX_ROWS];
    size_t bytes;      /* of the payloads read so far */
    bool needs_repair; /* see emq_classify_head */
};

void take_init(struct take *take, struct emq_cmd *cmd);
bool take_parse_args(struct take *take);

/* Choose the jobs to lease. */
enum take_status take_plan(struct take *take);

/* Decide how long the caller may park, then call emq_begin_writes. */
bool take_plan_parking(struct take *take);

/* After the jobs are written, shorten the parking to when a limit next admits a job. Returns true if the caller will
 * not park, so that another worker must be woken to watch for that time. */
bool take_plan_opening_wait(struct take *take);

/* Return whether another take would find a job. Valid both before and after take_write. */
bool take_has_more(const struct take *take);

#endif
