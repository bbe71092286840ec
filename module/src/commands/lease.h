/* EMQ.EXTEND and EMQ.EXTEND_MANY renew leases. EMQ.RELEASE requeues a job without counting the attempt. */
#ifndef EMQ_COMMANDS_LEASE_H
#define EMQ_COMMANDS_LEASE_H

#include "core/types.h"

int emq_extend(struct emq_cmd *cmd);
int emq_extend_many(struct emq_cmd *cmd);
int emq_release(struct emq_cmd *cmd);

#endif
