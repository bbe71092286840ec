/* Chooses between EMQSTALE and a corruption error when a worker cannot acknowledge a job. */
#ifndef EMQ_QUEUE_FENCING_H
#define EMQ_QUEUE_FENCING_H

#include "core/types.h"

/* Reply to a caller with a valid token for whose job emq_end_lease returned false. */
int emq_reply_not_held(struct emq_cmd *cmd, struct emq_lane_ref *lane);

/* Reply and return false if `error` is set or the active set has the wrong type. */
bool emq_check_ack(struct emq_cmd *cmd, struct emq_key *active, RedisModuleString *id, struct emq_lane_ref *lane,
                   struct emq_error error);

#endif
