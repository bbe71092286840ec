/* The write phase and the reply of EMQ.TAKE. */
#ifndef EMQ_COMMANDS_TAKE_WRITE_H
#define EMQ_COMMANDS_TAKE_WRITE_H

#include "commands/take_plan.h"

void take_write(struct take *take);
int take_reply(struct take *take);

#endif
