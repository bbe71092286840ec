/* Validates a call before any key is opened: arity, argument sizes, queue, permissions and cluster slot.
 *
 * All declared keys must share the first key's prefix, and undeclared keys are derived from that prefix. Access to
 * one queue therefore never grants access to another. */
#ifndef EMQ_ACCESS_VALIDATE_H
#define EMQ_ACCESS_VALIDATE_H

#include "core/types.h"

int emq_key_count(const struct emq_spec *spec);

/* Return the position of `base` among the keys, or -1. */
int emq_find_base(const struct emq_spec *spec);

/* Decline the call if the key <base><suffix> exists. Returns whether it has replied. */
bool emq_decline_if_exists(struct emq_cmd *cmd, enum emq_key_id key_id, const char *suffix);

/* Validate the call and set cmd->base. Replies and returns false if the call is rejected or declined. */
bool emq_validate_call(struct emq_cmd *cmd);

#endif
