/* Chooses between EMQSTALE and a corruption error when a worker cannot acknowledge a job. See fencing.h. */
#include "queue/fencing.h"

#include "core/reply.h"
#include "storage/keys.h"

/* A caller that no longer holds the job gets EMQSTALE instead of the corruption error. */
static int reply_error_or_stale(struct emq_cmd *cmd, struct emq_error error, struct emq_key *active,
                                RedisModuleString *id, struct emq_lane_ref *lane) {
    struct emq_key *ready = lane != NULL ? lane->set : emq_queue_key(cmd, EMQ_KEY_PENDING);
    double score;
    if (active->wrong_type) return emq_reply_error(cmd, emq_type_error(active));
    if (emq_zscore(active, id, &score)) return emq_reply_error(cmd, error);
    if (ready->wrong_type) return emq_reply_error(cmd, emq_type_error(ready));
    return emq_zscore(ready, id, &score) ? emq_reply_error(cmd, error) : emq_reply_stale(cmd);
}

int emq_reply_not_held(struct emq_cmd *cmd, struct emq_lane_ref *lane) {
    /* The job might be in a set that cannot be read. */
    if (lane == NULL && emq_queue_key(cmd, EMQ_KEY_PENDING)->wrong_type) {
        return emq_reply_error(cmd, emq_type_error(emq_queue_key(cmd, EMQ_KEY_PENDING)));
    }
    return emq_reply_stale(cmd);
}

bool emq_check_ack(struct emq_cmd *cmd, struct emq_key *active, RedisModuleString *id, struct emq_lane_ref *lane,
                   struct emq_error error) {
    if (error.code != EMQ_OK) {
        reply_error_or_stale(cmd, error, active, id, lane);
        return false;
    }
    if (active->wrong_type) {
        emq_reply_error(cmd, emq_type_error(active));
        return false;
    }
    return true;
}
