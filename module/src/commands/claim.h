/* EMQ.CLAIM: lease the first ready job of the flat set. */
#ifndef EMQ_COMMANDS_CLAIM_H
#define EMQ_COMMANDS_CLAIM_H

#include "core/types.h"

int emq_claim(struct emq_cmd *cmd);

#endif
