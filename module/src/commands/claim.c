/* EMQ.CLAIM: lease the first ready job of the flat set.
 *
 * It drops ghosts and moves misplaced jobs to their lane along the way. Workers use EMQ.TAKE. */
#include "commands/claim.h"

#include "core/memory.h"
#include "core/reply.h"
#include "core/text.h"
#include "policy/lanes.h"
#include "queue/lane_state.h"
#include "queue/limits.h"
#include "storage/keys.h"
#include "storage/rows.h"
#include "storage/write.h"
#include "util/parse.h"

struct misplaced_job {
    struct emq_key *row;
    RedisModuleString *id;
    struct emq_lane_ref *lane;
    RedisModuleString *group;
};

struct scan {
    RedisModuleString *ids[EMQ_MAX_CLAIM];
    struct misplaced_job misplaced[EMQ_MAX_CLAIM];
    uint32_t scanned, misplaced_count;
    struct emq_key *row; /* the job to lease, or NULL; its id is the last in `ids` */
    RedisModuleString *payload;
    long long attempt_count;
};

static void check_head(struct emq_cmd *cmd, struct scan *scan, RedisModuleString *id) {
    struct emq_key *row = emq_open_row(cmd, emq_span_of(id));
    scan->ids[scan->scanned++] = id;
    static const enum emq_interned_id fields[3] = {EMQ_ATTEMPTS, EMQ_GROUP, EMQ_PAYLOAD};
    RedisModuleString *values[3];
    emq_hget3(cmd, row, fields, values);
    RedisModuleString *attempts = values[0], *group = values[1];
    if (attempts == NULL) return;
    if (group != NULL) {
        scan->misplaced[scan->misplaced_count++] = (struct misplaced_job){row, id, NULL, group};
        return;
    }
    if (!emq_to_counter(attempts, 0, &scan->attempt_count)) emq_note_corruption(cmd);
    scan->row = row;
    scan->payload = values[2];
}

static void find_first_job(struct emq_cmd *cmd, struct scan *scan, struct emq_key *pending) {
    if (emq_length(pending) == 0) return;
    RedisModule_ZsetFirstInScoreRange(pending->handle, REDISMODULE_NEGATIVE_INFINITE, REDISMODULE_POSITIVE_INFINITE, 0,
                                      0);
    while (scan->scanned < EMQ_MAX_CLAIM && scan->row == NULL && !RedisModule_ZsetRangeEndReached(pending->handle)) {
        double score;
        RedisModuleString *id = emq_own(cmd, RedisModule_ZsetRangeCurrentElement(pending->handle, &score));
        check_head(cmd, scan, id);
        RedisModule_ZsetRangeNext(pending->handle);
    }
    RedisModule_ZsetRangeStop(pending->handle);
}

static int reply_claim(struct emq_cmd *cmd, struct scan *scan) {
    if (scan->row == NULL) return RedisModule_ReplyWithArray(cmd->ctx, 0);
    RedisModule_ReplyWithArray(cmd->ctx, 3);
    RedisModule_ReplyWithString(cmd->ctx, scan->ids[scan->scanned - 1]);
    if (scan->payload != NULL) {
        RedisModule_ReplyWithString(cmd->ctx, scan->payload);
    } else {
        RedisModule_ReplyWithNull(cmd->ctx);
    }
    return RedisModule_ReplyWithLongLong(cmd->ctx, scan->attempt_count + 1);
}

int emq_claim(struct emq_cmd *cmd) {
    enum { PENDING, ACTIVE, BASE, LEASE };
    struct scan scan;
    scan.scanned = scan.misplaced_count = 0;
    scan.row = NULL;
    scan.payload = NULL;
    long long lease_ms;
    if (!emq_int_arg(cmd, LEASE, "lease_ms", 1, EMQ_MAX_INT, &lease_ms)) return REDISMODULE_OK;
    struct emq_queue_throttle throttle;
    emq_load_queue_throttle(cmd, emq_queue_key(cmd, EMQ_KEY_META), &throttle);
    if (emq_reply_if_aborted(cmd)) return REDISMODULE_OK;
    if (emq_throttle_allows(&throttle.state, 1) == 0) return reply_claim(cmd, &scan);
    struct emq_key *pending = emq_open_arg(cmd, PENDING, EMQ_ZSET, true);
    find_first_job(cmd, &scan, pending);
    struct emq_key *active = emq_open_arg(cmd, ACTIVE, EMQ_ZSET, true);
    for (uint32_t i = 0; i < scan.misplaced_count; i++) {
        scan.misplaced[i].lane = emq_load_lane(cmd, scan.misplaced[i].group);
    }
    if (!emq_begin_writes(cmd, 4)) return REDISMODULE_OK;

    for (uint32_t i = 0; i < scan.scanned; i++) emq_zrem(cmd, pending, scan.ids[i]);
    for (uint32_t i = 0; i < scan.misplaced_count; i++) {
        struct misplaced_job *job = &scan.misplaced[i];
        emq_make_ready(cmd, job->row, job->id, job->lane);
    }
    if (scan.misplaced_count > 0) emq_flush_lanes(cmd);
    if (scan.row != NULL)
        emq_lease(cmd, scan.row, active, scan.ids[scan.scanned - 1], scan.attempt_count + 1, lease_ms);
    emq_start_jobs(cmd, &throttle, scan.row != NULL);
    return reply_claim(cmd, &scan);
}
