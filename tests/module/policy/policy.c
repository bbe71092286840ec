/* ctypes harness for the policy layer. A lane is a string with one character per job: `f` is fresh, `r` is a retry
 * and `x` is invalid. Lane 0 is the flat set. */
#include <stdlib.h>
#include <string.h>

#include "policy/parking.h"
#include "policy/rotation.h"

struct fake_lane {
    struct emq_lane_cursor cursor;
    struct emq_lane lane;
    const char *jobs;
    long long slot[2];
    int number, visited;
    struct fake_queue *queue;
};

struct fake_queue {
    struct fake_lane *lanes;
    const int *ring;
    long long count, *served_jobs; /* (lane, position) pairs in serving order */
};

static enum emq_head classify_job(void *context, long long pos, int slot) {
    struct fake_lane *lane = context;
    lane->slot[slot] = pos;
    return lane->jobs[pos] == 'f' ? EMQ_HEAD_FRESH : lane->jobs[pos] == 'r' ? EMQ_HEAD_RETRY : EMQ_HEAD_NONE;
}

static bool is_fresh(void *context, long long pos) { return ((struct fake_lane *)context)->jobs[pos] != 'r'; }

static void remove_job(void *context, int slot, bool served) {
    struct fake_lane *lane = context;
    struct fake_queue *queue = lane->queue;
    if (!served) return;
    queue->served_jobs[2 * queue->count] = lane->number;
    queue->served_jobs[2 * queue->count++ + 1] = lane->slot[slot];
}

static long long priority_end(void *context, int slot) {
    (void)slot;
    return ((struct fake_lane *)context)->cursor.interleaver.size;
}

static const struct emq_lane_reader READER = {classify_job, is_fresh, remove_job, priority_end};

static struct emq_lane_cursor *open_lane(void *context, long long pos) {
    struct fake_queue *queue = context;
    struct fake_lane *lane = &queue->lanes[queue->ring[pos]];
    if (lane->visited) return NULL;
    lane->visited = 1;
    return &lane->cursor;
}

struct policy_lane {
    const char *jobs;
    long long weight, limit, in_flight; /* limit is 0 if unlimited */
    int paused, corrupt, fresh_next, resumes;
};

/* `params` is {flat_pos, resumed_quota, capacity, read budget}. `outcome` receives {jobs served, ring length, flat
 * position, corrupt lanes, unfinished lane or 0, its remaining quota, reads left}. */
void policy_rotate(int count, const struct policy_lane *specs, int length, const int *ring, const long long *params,
                   long long *served_jobs, int *ring_after, int *fresh_next_after, long long *outcome);
void policy_rotate(int count, const struct policy_lane *specs, int length, const int *ring, const long long *params,
                   long long *served_jobs, int *ring_after, int *fresh_next_after, long long *outcome) {
    struct fake_lane *lanes = calloc((size_t)count, sizeof *lanes);
    struct fake_queue queue = {lanes, ring, 0, served_jobs};
    struct emq_rotation *rotation = malloc(sizeof *rotation);
    long long reads_left = params[3], after = 0;
    memset(rotation, 0x5a, sizeof *rotation);
    for (int i = 0; i < count; i++) {
        long long depth = (long long)strlen(specs[i].jobs);
        lanes[i].jobs = specs[i].jobs;
        lanes[i].number = i;
        lanes[i].queue = &queue;
        lanes[i].lane = (struct emq_lane){.depth = depth,
                                          .in_flight = specs[i].in_flight,
                                          .limit = specs[i].limit,
                                          .in_flight_valid = true,
                                          .limited = specs[i].limit > 0,
                                          .paused = specs[i].paused,
                                          .corrupt = specs[i].corrupt};
        lanes[i].cursor = (struct emq_lane_cursor){
            .lane = &lanes[i].lane, .weight = specs[i].weight, .is_flat = i == 0, .resumes = specs[i].resumes};
        emq_interleaver_init(&lanes[i].cursor.interleaver, &READER, &lanes[i], depth, specs[i].fresh_next);
    }
    emq_rotation_init(rotation, open_lane, &queue, &lanes[0].cursor, length, params[2]);
    if (params[0] >= 0) rotation->flat_pos = params[0];
    rotation->resumed_quota = params[1];
    emq_plan_rotation(rotation, &reads_left);
    for (long long i = rotation->popped; i < length; i++) ring_after[after++] = ring[i];
    for (uint32_t i = 0; i < rotation->tail_count; i++)
        ring_after[after++] = ((struct fake_lane *)rotation->tail[i]->interleaver.context)->number;
    for (int i = 0; i < count; i++)
        fresh_next_after[i] = lanes[i].cursor.interleaver.fresh_next && lanes[i].lane.depth > 0;
    struct emq_lane_cursor *unfinished = rotation->unfinished;
    long long result[] = {queue.count,
                          after,
                          lanes[0].lane.depth > 0 ? rotation->next_flat_pos : -1,
                          rotation->corrupt_lanes,
                          unfinished != NULL ? ((struct fake_lane *)unfinished->interleaver.context)->number : 0,
                          unfinished != NULL ? rotation->unfinished_quota : 0,
                          reads_left};
    memcpy(outcome, result, sizeof result);
    free(rotation);
    free(lanes);
}

long long policy_wakeups_to_forward(const char *wakeups, size_t len, long long claimed, long long left);
long long policy_wakeups_to_forward(const char *wakeups, size_t len, long long claimed, long long left) {
    return emq_wakeups_to_forward((struct emq_span){wakeups, len}, claimed, left);
}

void policy_park(double next, long long now_ms, long long max_wait_ms, const char *timekeeper, size_t timekeeper_len,
                 const char *watch, size_t watch_len, long long *outcome);
void policy_park(double next, long long now_ms, long long max_wait_ms, const char *timekeeper, size_t timekeeper_len,
                 const char *watch, size_t watch_len, long long *outcome) {
    struct emq_span name = {timekeeper, timekeeper_len};
    struct emq_parking result = emq_plan_parking(next, now_ms, max_wait_ms, name,
                                                 (struct emq_span){watch, watch_len});
    outcome[0] = result.due;
    outcome[1] = result.wait_ms;
    outcome[2] = result.watches ? result.until_ms : 0;
}
