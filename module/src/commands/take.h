/* EMQ.TAKE: lease jobs for a worker's free slots, rotating over the lanes and the flat set. */
#ifndef EMQ_COMMANDS_TAKE_H
#define EMQ_COMMANDS_TAKE_H

#include "core/types.h"

int emq_take(struct emq_cmd *cmd);

#endif
