/* ACL checks for keys and channels that a command does not declare.
 *
 * The server checks only declared keys. Commands that open others require access to the whole queue; users with
 * narrower permissions fall back to the Lua scripts, where the server checks each key. A caller without a user is
 * another module and is not restricted. */
#ifndef EMQ_ACCESS_ACL_H
#define EMQ_ACCESS_ACL_H

#include "core/types.h"

/* Reply with NOPERM and return false unless the user can read and write every key of the queue. */
bool emq_check_queue_access(struct emq_cmd *cmd);

bool emq_can_publish(struct emq_cmd *cmd, RedisModuleString *channel);

#endif
