/* EMQ.ENQUEUE, EMQ.GENQUEUE and EMQ.ENQUEUE_MANY: add jobs that are ready to run. */
#ifndef EMQ_COMMANDS_ENQUEUE_H
#define EMQ_COMMANDS_ENQUEUE_H

#include "core/types.h"

int emq_enqueue(struct emq_cmd *cmd);
int emq_genqueue(struct emq_cmd *cmd);
int emq_enqueue_many(struct emq_cmd *cmd);

#endif
