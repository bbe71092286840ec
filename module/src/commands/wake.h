/* EMQ.WAKE: a worker that stops waiting forwards any wake-up it may have consumed, and gives up its watch. */
#ifndef EMQ_COMMANDS_WAKE_H
#define EMQ_COMMANDS_WAKE_H

#include "core/types.h"

int emq_wake(struct emq_cmd *cmd);

#endif
