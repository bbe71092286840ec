/* Replies, and checks that reply on failure. */
#ifndef EMQ_CORE_REPLY_H
#define EMQ_CORE_REPLY_H

#include "core/types.h"

int emq_reply_int(struct emq_cmd *cmd, long long number);
int emq_reply_status(struct emq_cmd *cmd, const char *status); /* a one-element array */

/* Reply with an error message. Line breaks are replaced, since keys and ids can contain any bytes. */
int emq_reply_error_text(struct emq_cmd *cmd, const char *text);

/* Reply with EMQDECLINE, which makes the client run the script instead. Call this before the first write. */
void emq_decline(struct emq_cmd *cmd, const char *reason);

/* Reply with OOM if an allocation has failed, or decline if the command has met a corrupt key, and return true then.
 * The other reply functions check this themselves. */
bool emq_reply_if_aborted(struct emq_cmd *cmd);

/* Call before the first write. Reserves memory as emq_reserve_for_writes does. Replies and returns false if any
 * allocation has failed or any key is corrupt. */
bool emq_begin_writes(struct emq_cmd *cmd, size_t strings);

/* Parse an integer argument. Replies and returns false if it is malformed or out of range. */
bool emq_int_arg(struct emq_cmd *cmd, int pos, const char *name, long long min, long long max, long long *number);
bool emq_has_arg(const struct emq_cmd *cmd, int pos); /* present and not empty */

#endif
