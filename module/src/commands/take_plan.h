/* The read phase of EMQ.TAKE, which connects the policy layer to the keyspace.
 *
 * The steps are take_init, take_parse_args, take_plan, take_plan_parking, take_write, take_reply and take_free. A
 * step that returns false or TAKE_FAILED has already replied; skip to take_free. */
#ifndef EMQ_COMMANDS_TAKE_PLAN_H
#define EMQ_COMMANDS_TAKE_PLAN_H

#include "core/types.h"
#include "policy/lanes.h"
#include "policy/parking.h"
#include "policy/rotation.h"
#include "queue/heads.h"
#include "queue/limits.h"

#define END_OF_LIST UINT32_MAX

/* Cursors are allocated in chunks, so a take that stops at the first lane does not pay for a long ring. */
#define CURSORS_PER_CHUNK 16
#define MAX_CURSOR_CHUNKS (EMQ_MAX_WINDOW / CURSORS_PER_CHUNK + 1)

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
    TAKE_PREFETCH
};

/* Fields of the `rota` hash. */
enum { FIELD_FLAT, FIELD_TURN, FIELD_LEFT, FIELD_COUNT };

enum take_status { TAKE_FAILED, TAKE_PAUSED, TAKE_PLANNED };

struct take;

/* A lane cursor together with the server resources behind it. */
struct take_cursor {
    struct emq_lane_cursor base;
    struct take *take;
    struct emq_key *set;
    RedisModuleString *group; /* NULL for the flat set */
    struct emq_ready_job slot[2];
    RedisModuleCallReply *page; /* ZRANGE reply for positions page_start to page_end */
    long long page_start, page_end, page_size;
    long long paged_from; /* positions from here on are read in pages; -1 if none */
    uint32_t first, last; /* linked list in take->removals */
    bool iterating;       /* the set's iterator is open */
    bool was_fresh_next;  /* the lane was in the `fresh_next` set */
};

struct removal {
    RedisModuleString *id;
    uint32_t next;
};

struct take {
    struct emq_cmd *cmd;
    long long lease_ms, size, max_wait_ms;
    bool is_prefetch;
    struct emq_span wakeups, timekeeper;
    struct emq_key *ring, *pending, *active, *wake; /* ring and pending are open only if capacity > 0 */
    struct emq_key *rotation_key, *fresh_next_key, *weights, *watch;
    long long free_slots, capacity;                                    /* free_slots is LLONG_MAX if unlimited */
    long long ring_left, flat_left, corrupt_lanes;                     /* what remains after this take */
    RedisModuleString *stored[FIELD_COUNT], *field_names[FIELD_COUNT]; /* of the `rota` hash */
    struct emq_parking parking;
    bool may_park;          /* `parking` was planned */
    double next_due_ms;     /* what `parking` is based on */
    struct emq_queue_throttle throttle;
    RedisModuleString *reopened[EMQ_MAX_REOPENED];
    struct take_cursor *cursors[MAX_CURSOR_CHUNKS]; /* in visiting order; see take_cursor_at */
    uint32_t visited, served, removal_count;
    struct emq_lane flat_lane;
    struct take_cursor flat;
    struct emq_rotation rotation;
    struct emq_ready_job jobs[EMQ_MAX_CLAIM];
    struct removal removals[EMQ_MAX_ROWS];
    bool needs_repair; /* see emq_classify_head */
};

static inline struct take_cursor *take_cursor_at(const struct take *take, uint32_t pos) {
    return &take->cursors[pos / CURSORS_PER_CHUNK][pos % CURSORS_PER_CHUNK];
}

void take_init(struct take *take, struct emq_cmd *cmd);
void take_free(struct take *take);
bool take_parse_args(struct take *take);

/* Choose the jobs to lease. */
enum take_status take_plan(struct take *take);

/* Decide how long the caller may park, then call emq_begin_writes. */
bool take_plan_parking(struct take *take);

/* After the jobs are written, shorten the parking to when a limit next admits a job. Returns true if the caller will
 * not park, so that another worker must be woken to watch for that time. */
bool take_plan_opening_wait(struct take *take);

RedisModuleString *take_field_name(struct take *take, int field);

/* Return whether another take would find a job. Valid both before and after take_write. */
bool take_has_more(const struct take *take);

#endif
