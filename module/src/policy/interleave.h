/* Retry interleaving: chooses the next job within a lane.
 *
 * Jobs are served by priority and then by id, except that a retry is followed by a fresh job (a first attempt) of the
 * same priority, so retries cannot starve new work. The interleaver tracks two positions: the oldest waiting job of the
 * highest priority, and the end of the "run" of fresh jobs served out of order. */
#ifndef EMQ_POLICY_INTERLEAVE_H
#define EMQ_POLICY_INTERLEAVE_H

#include <stdbool.h>

#define EMQ_LINEAR_SEARCH 50 /* jobs checked one by one before switching to binary search */

enum emq_head {
    EMQ_HEAD_NONE,  /* not a valid job of this lane; removed without being served */
    EMQ_HEAD_FRESH, /* no counted attempts */
    EMQ_HEAD_RETRY
};

/* Access to a lane's jobs by 0-based position. Two jobs can be classified and still waiting, so `classify` stores
 * its job in slot 0 or 1 for a later `remove`. */
struct emq_lane_reader {
    enum emq_head (*classify)(void *context, long long pos, int slot);
    bool (*is_fresh)(void *context, long long pos); /* invalid jobs count as fresh */
    void (*remove)(void *context, int slot, bool served);
    /* Return the position after the last job with the same priority as the one in `slot`. */
    long long (*priority_end)(void *context, int slot);
};

struct emq_interleaver {
    const struct emq_lane_reader *reader;
    void *context;
    long long size, waiting;
    long long oldest;              /* position of the oldest waiting job */
    long long run_start, run_next; /* the run of fresh jobs; run_start is -1 if there is none */
    long long search_end;          /* the end of the priority that was last searched for a run */
    bool fresh_next;               /* a fresh job must be served next */
    bool in_run;
    bool oldest_deferred; /* the oldest job was classified as a retry and is still waiting */
    bool run_hit_retry;   /* the same for the job at run_next */
    int slot;             /* slot of the oldest job; the run uses the other one */
};

void emq_interleaver_init(struct emq_interleaver *interleaver, const struct emq_lane_reader *reader, void *context,
                          long long size, bool fresh_next);

/* Serve up to `max` jobs within the read budget, and return the number served. */
long long emq_interleaver_serve(struct emq_interleaver *interleaver, long long max, long long *reads_left);

#endif
