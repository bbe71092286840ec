/* Weighted round-robin over the lanes on the ring and the flat set.
 *
 * In its turn, a lane serves as many jobs as its weight, its concurrency limit and the caller's capacity allow, then
 * moves to the tail. Lanes are opened lazily through a callback. The result is a plan; nothing is written. */
#ifndef EMQ_POLICY_ROTATION_H
#define EMQ_POLICY_ROTATION_H

#include <stdbool.h>
#include <stdint.h>

#include "policy/interleave.h"
#include "policy/lanes.h"

#define EMQ_MAX_CAPACITY 1000
#define EMQ_EXTRA_READS 100 /* ring entries and rows that may be read beyond the capacity */
#define EMQ_MAX_WINDOW (EMQ_MAX_CAPACITY + EMQ_EXTRA_READS)

/* Every finished turn serves at least one job, and every corrupt lane is requeued once. */
#define EMQ_MAX_REQUEUED (EMQ_MAX_CAPACITY + EMQ_MAX_WINDOW + 2)

/* The progress of one lane, or of the flat set, during a rotation. */
struct emq_lane_cursor {
    struct emq_lane *lane; /* the flat set is represented as an unlimited lane */
    struct emq_interleaver interleaver;
    long long weight;
    long long quota_left; /* remainder of an interrupted turn; 0 starts a new turn */
    long long served;
    bool is_flat;
    bool resumes; /* the previous take stopped in the middle of this lane's turn */
};

/* Open the cursor for the ring entry at `pos`. Returns NULL for a duplicate entry. */
typedef struct emq_lane_cursor *(*emq_open_lane_fn)(void *context, long long pos);

struct emq_rotation {
    emq_open_lane_fn open_lane;
    void *context;
    struct emq_lane_cursor *flat;
    long long length, window; /* ring length, and the number of entries that may be read */
    long long flat_pos;       /* ring entries ahead of the flat set; -1 once it has been reached */
    long long resumed_quota;  /* remainder of the previous take's interrupted turn */
    long long capacity;       /* jobs that may still be served */
    /* Results. */
    long long popped; /* entries to pop from the ring */
    long long corrupt_lanes;
    long long next_flat_pos;            /* flat_pos for the next take */
    struct emq_lane_cursor *unfinished; /* the lane whose turn was interrupted, or NULL */
    long long unfinished_quota;
    uint32_t tail_count, requeued_start, requeued_end;
    struct emq_lane_cursor *tail[EMQ_MAX_WINDOW + 1];   /* lanes to push back onto the ring, in order */
    struct emq_lane_cursor *requeued[EMQ_MAX_REQUEUED]; /* FIFO of lanes waiting for another turn */
};

/* Initialize with the flat set last. The caller may then override flat_pos and resumed_quota. */
void emq_rotation_init(struct emq_rotation *rotation, emq_open_lane_fn open_lane, void *context,
                       struct emq_lane_cursor *flat, long long length, long long capacity);
void emq_plan_rotation(struct emq_rotation *rotation, long long *reads_left);

#endif
