/* Weighted round-robin over the lanes on the ring and the flat set. See rotation.h. */
#include "policy/rotation.h"

#include <stddef.h>

#include "util/min.h"

void emq_rotation_init(struct emq_rotation *rotation, emq_open_lane_fn open_lane, void *context,
                       struct emq_lane_cursor *flat, long long length, long long capacity) {
    rotation->open_lane = open_lane;
    rotation->context = context;
    rotation->flat = flat;
    rotation->length = length;
    rotation->window = emq_min(length, capacity + EMQ_EXTRA_READS);
    rotation->flat_pos = length;
    rotation->resumed_quota = rotation->unfinished_quota = 0;
    rotation->capacity = capacity;
    rotation->popped = rotation->corrupt_lanes = rotation->next_flat_pos = 0;
    rotation->unfinished = NULL;
    rotation->tail_count = rotation->requeued_start = rotation->requeued_end = 0;
}

static bool has_requeued(const struct emq_rotation *rotation) {
    return rotation->requeued_start < rotation->requeued_end;
}

static void requeue(struct emq_rotation *rotation, struct emq_lane_cursor *cursor) {
    if (rotation->requeued_end < EMQ_MAX_REQUEUED) rotation->requeued[rotation->requeued_end++] = cursor;
}

static void append_to_tail(struct emq_rotation *rotation, struct emq_lane_cursor *cursor) {
    if (rotation->tail_count <= EMQ_MAX_WINDOW) rotation->tail[rotation->tail_count++] = cursor;
}

static void visit_lane(struct emq_rotation *rotation, struct emq_lane_cursor *cursor) {
    if (cursor->lane->corrupt) {
        rotation->corrupt_lanes++;
    } else if (rotation->popped == 1 && cursor->resumes) {
        cursor->quota_left = rotation->resumed_quota;
    }
}

/* Advance to the next lane; return false when there is none. Sets the cursor to NULL for a duplicate ring entry,
 * which is dropped. */
static bool next_entry(struct emq_rotation *rotation, struct emq_lane_cursor **cursor, bool *first_turn) {
    *first_turn = true;
    if (rotation->flat_pos == rotation->popped) {
        rotation->flat_pos = -1;
        *cursor = rotation->flat;
    } else if (rotation->popped < rotation->window) {
        *cursor = rotation->open_lane(rotation->context, rotation->popped++);
        if (*cursor != NULL) visit_lane(rotation, *cursor);
    } else if (rotation->window == rotation->length && has_requeued(rotation)) {
        *first_turn = false;
        *cursor = rotation->requeued[rotation->requeued_start++];
    } else {
        return false;
    }
    return true;
}

/* Serve as many jobs as weight, lane limits and capacity allow. The only remaining lane takes all its turns at once. */
static long long take_turn(struct emq_rotation *rotation, struct emq_lane_cursor *cursor, long long *reads_left,
                           long long *left) {
    long long quota = cursor->quota_left > 0 ? cursor->quota_left : cursor->weight,
              max = emq_min(quota, rotation->capacity);
    if (rotation->popped == rotation->length && !has_requeued(rotation) && rotation->flat_pos < 0)
        max = rotation->capacity;
    max = emq_throttle_allows(&cursor->lane->throttle, emq_min(max, emq_free_lane_slots(cursor->lane)));
    long long served = emq_interleaver_serve(&cursor->interleaver, max, reads_left);
    rotation->capacity -= served;
    cursor->served += served;
    cursor->lane->depth = cursor->interleaver.waiting;
    if (!cursor->is_flat && served > 0) emq_adjust_in_flight(cursor->lane, served);
    if (served > quota) quota += (served - quota + cursor->weight - 1) / cursor->weight * cursor->weight;
    *left = quota - served;
    return served;
}

static void end_turn(struct emq_rotation *rotation, struct emq_lane_cursor *cursor, bool first_turn, long long left,
                     long long served) {
    if (!emq_is_serviceable(cursor->lane)) return;
    if (left == 0) {
        cursor->quota_left = 0;
        requeue(rotation, cursor);
        return;
    }
    /* Capacity or read budget ran out in the middle of the turn, so the lane keeps its position. */
    if (!first_turn) {
        rotation->requeued_start--;
    } else if (cursor->is_flat) {
        rotation->flat_pos = rotation->popped;
    } else {
        rotation->popped--;
        cursor->lane->on_ring = true;
    }
    if (!cursor->is_flat && (served > 0 || cursor->quota_left > 0)) {
        rotation->unfinished = cursor;
        rotation->unfinished_quota = left;
    }
}

static void collect_results(struct emq_rotation *rotation) {
    rotation->next_flat_pos = rotation->flat_pos < 0 ? 0 : rotation->flat_pos - rotation->popped;
    for (uint32_t pos = rotation->requeued_start; pos < rotation->requeued_end; pos++) {
        struct emq_lane_cursor *cursor = rotation->requeued[pos];
        if (cursor->is_flat) {
            rotation->next_flat_pos = rotation->length - rotation->popped + rotation->tail_count;
        } else {
            cursor->lane->on_ring = true;
            append_to_tail(rotation, cursor);
        }
    }
}

void emq_plan_rotation(struct emq_rotation *rotation, long long *reads_left) {
    struct emq_lane_cursor *cursor;
    bool first_turn;
    while (rotation->capacity > 0 && *reads_left > 0 && next_entry(rotation, &cursor, &first_turn)) {
        if (cursor == NULL) continue;
        if (cursor->lane->corrupt) {
            /* On its second visit, a corrupt lane keeps its position ahead of the lanes that are still requeued. */
            if (first_turn) {
                requeue(rotation, cursor);
            } else {
                append_to_tail(rotation, cursor);
            }
        } else if (emq_is_serviceable(cursor->lane)) {
            long long left, served = take_turn(rotation, cursor, reads_left, &left);
            end_turn(rotation, cursor, first_turn, left, served);
        }
    }
    collect_results(rotation);
}
