/* EMQ.PROMOTE makes due jobs ready. EMQ.REAP requeues jobs whose lease expired, or dead-letters them if no attempt
 * is left. */
#ifndef EMQ_COMMANDS_MAINTENANCE_H
#define EMQ_COMMANDS_MAINTENANCE_H

#include "core/types.h"

int emq_promote(struct emq_cmd *cmd);
int emq_reap(struct emq_cmd *cmd);

#endif
