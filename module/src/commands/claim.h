/* Commands that lease jobs from the flat set (EMQ.CLAIM, EMQ.CLAIM_MANY) or from the next lane on the ring
 * (EMQ.GCLAIM, EMQ.GWCLAIM, EMQ.GBCLAIM). */
#ifndef EMQ_COMMANDS_CLAIM_H
#define EMQ_COMMANDS_CLAIM_H

#include "core/types.h"

int emq_claim(struct emq_cmd *cmd);
int emq_claim_many(struct emq_cmd *cmd);
int emq_gclaim(struct emq_cmd *cmd);
int emq_gwclaim(struct emq_cmd *cmd);
int emq_gbclaim(struct emq_cmd *cmd);

#endif
