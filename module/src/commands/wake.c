/* EMQ.WAKE: a worker that stops waiting forwards any wake-up it may have consumed, and gives up its watch. */
#include "commands/wake.h"

#include "core/context.h"
#include "core/reply.h"
#include "policy/lanes.h"
#include "policy/parking.h"
#include "storage/keys.h"
#include "storage/write.h"
#include "util/parse.h"

static bool owns_watch(struct emq_key *key, struct emq_span watcher) {
    struct emq_span watch = EMQ_EMPTY_SPAN;
    if (key == NULL || emq_is_absent(key)) return false;
    watch.ptr = RedisModule_StringDMA(key->handle, &watch.len, REDISMODULE_READ);
    return watch.ptr != NULL && emq_is_watch_of(watch, watcher);
}

int emq_wake(struct emq_cmd *cmd) {
    enum { WAKE, RING, PENDING, BASE, WAKEUPS, WATCHER };
    long long wakeups;
    struct emq_key *watch = NULL;
    if (!emq_int_arg(cmd, WAKEUPS, "worth", 1, EMQ_MAX_INT, &wakeups)) return REDISMODULE_OK;
    if (wakeups > EMQ_MAX_WAKEUPS) wakeups = EMQ_MAX_WAKEUPS;
    if (emq_has_arg(cmd, WATCHER)) {
        watch = emq_open_in_queue(cmd, "watch", EMQ_STRING, true);
        if (watch->wrong_type) return emq_reply_error(cmd, emq_type_error(watch));
    }
    struct emq_key *wake = emq_open_arg(cmd, WAKE, EMQ_LIST, true);
    struct emq_key *ring = emq_open_arg(cmd, RING, EMQ_LIST, false);
    if (wake->wrong_type) return emq_reply_error(cmd, emq_type_error(wake));
    if (ring->wrong_type) return emq_reply_error(cmd, emq_type_error(ring));
    bool wake_is_empty = emq_length(wake) == 0, is_servable = emq_length(ring) > 0;
    if (!is_servable) {
        struct emq_key *pending = emq_open_arg(cmd, PENDING, EMQ_ZSET, false);
        if (pending->wrong_type) return emq_reply_error(cmd, emq_type_error(pending));
        is_servable = emq_length(pending) > 0;
    }
    bool releases_watch = watch != NULL && owns_watch(watch, emq_arg(cmd, WATCHER));
    if (releases_watch && wake_is_empty && !is_servable) {
        struct emq_key *schedule = emq_open_in_queue(cmd, "schedule", EMQ_ZSET, false);
        struct emq_key *active = emq_open_in_queue(cmd, "active", EMQ_ZSET, false);
        if (schedule->wrong_type) return emq_reply_error(cmd, emq_type_error(schedule));
        if (active->wrong_type) return emq_reply_error(cmd, emq_type_error(active));
        struct emq_key *schedules = emq_open_in_queue(cmd, "schedules", EMQ_ZSET, false);
        struct emq_key *repeat = emq_open_in_queue(cmd, "repeat", EMQ_ZSET, false);
        is_servable = emq_length(schedule) + emq_length(active) + emq_length(schedules) + emq_length(repeat) > 0 ||
                      emq_length(emq_queue_key(cmd, EMQ_KEY_THROTTLED)) > 0;
        wakeups = 1;
    }
    if (!emq_begin_writes(cmd, 1)) return REDISMODULE_OK;

    if (releases_watch) emq_delete(cmd, watch);
    if (!wake_is_empty || !is_servable) return emq_reply_int(cmd, 0);
    emq_lpush(cmd, wake, emq_int_string(cmd, wakeups));
    return emq_reply_int(cmd, 1);
}
