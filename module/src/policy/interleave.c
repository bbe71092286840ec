/* Retry interleaving: chooses the next job within a lane. See interleave.h. */
#include "policy/interleave.h"

void emq_interleaver_init(struct emq_interleaver *self, const struct emq_lane_reader *reader, void *context,
                          long long size, bool fresh_next) {
    *self = (struct emq_interleaver){
        .reader = reader, .context = context, .size = size, .waiting = size, .run_start = -1, .fresh_next = fresh_next};
}

/* Serve in set order, stopping before a second consecutive retry. */
static long long serve_in_order(struct emq_interleaver *self, long long max, long long *reads_left) {
    long long served = 0, end = self->run_start < 0 ? self->size : self->run_start;
    while (served < max && *reads_left > 0 && self->oldest < end) {
        enum emq_head head = self->reader->classify(self->context, self->oldest, self->slot);
        --*reads_left;
        if (head == EMQ_HEAD_RETRY && self->fresh_next) {
            self->oldest_deferred = true;
            break;
        }
        self->reader->remove(self->context, self->slot, head != EMQ_HEAD_NONE);
        self->oldest++;
        self->waiting--;
        if (head == EMQ_HEAD_NONE) continue;
        served++;
        self->fresh_next = head == EMQ_HEAD_RETRY;
    }
    return served;
}

static void start_run(struct emq_interleaver *self, long long pos) {
    self->run_start = self->run_next = pos;
    self->in_run = true;
}

/* Find the first fresh job with the priority of the oldest. Nearby jobs are scanned, because fresh jobs and retries can
 * be mixed. Beyond that, a binary search assumes that all retries come first. */
static void find_run(struct emq_interleaver *self) {
    self->search_end = self->reader->priority_end(self->context, self->slot);
    long long low = self->oldest, high = self->search_end - 1;
    for (long long pos = low + 1; pos <= low + EMQ_LINEAR_SEARCH && pos <= high; pos++) {
        if (self->reader->is_fresh(self->context, pos)) {
            start_run(self, pos);
            return;
        }
    }
    if (high - low <= EMQ_LINEAR_SEARCH || !self->reader->is_fresh(self->context, high)) return;
    while (high - low > 1) {
        long long middle = low + (high - low) / 2;
        if (self->reader->is_fresh(self->context, middle)) {
            high = middle;
        } else {
            low = middle;
        }
    }
    start_run(self, high);
}

/* Return whether a fresh job was served. If not, and in_run is still set, the read budget is exhausted. */
static bool serve_from_run(struct emq_interleaver *self, long long *reads_left) {
    if (self->oldest >= self->search_end) find_run(self);
    while (self->in_run && *reads_left > 0) {
        if (self->run_next >= self->search_end) {
            self->in_run = false;
            return false;
        }
        enum emq_head head = self->reader->classify(self->context, self->run_next, !self->slot);
        --*reads_left;
        if (head == EMQ_HEAD_RETRY) {
            self->run_hit_retry = true;
            self->in_run = false;
            return false;
        }
        self->reader->remove(self->context, !self->slot, head == EMQ_HEAD_FRESH);
        self->run_next++;
        self->waiting--;
        if (head == EMQ_HEAD_FRESH) return true;
    }
    return false;
}

static void serve_deferred(struct emq_interleaver *self) {
    self->reader->remove(self->context, self->slot, true);
    self->oldest_deferred = false;
    self->oldest++;
    self->waiting--;
    self->fresh_next = true;
}

static void skip_run(struct emq_interleaver *self) {
    self->oldest = self->run_next;
    self->oldest_deferred = self->run_hit_retry;
    self->slot = !self->slot;
    self->run_start = -1;
    self->in_run = self->run_hit_retry = false;
}

long long emq_interleaver_serve(struct emq_interleaver *self, long long max, long long *reads_left) {
    long long served = 0;
    while (served < max && self->waiting > 0 && *reads_left > 0) {
        if (self->oldest_deferred && !self->fresh_next) {
            serve_deferred(self);
            served++;
        } else if (self->oldest_deferred) {
            if (serve_from_run(self, reads_left)) {
                self->fresh_next = false;
            } else if (self->in_run) {
                return served;
            } else {
                serve_deferred(self);
            }
            served++;
        } else if (self->run_start >= 0 && self->oldest == self->run_start) {
            skip_run(self);
        } else {
            served += serve_in_order(self, max - served, reads_left);
        }
    }
    return served;
}
