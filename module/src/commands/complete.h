/* EMQ.COMPLETE_RECORDED: acknowledge successful jobs. */
#ifndef EMQ_COMMANDS_COMPLETE_H
#define EMQ_COMMANDS_COMPLETE_H

#include "core/types.h"

int emq_complete_recorded(struct emq_cmd *cmd);

#endif
