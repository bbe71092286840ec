/* Server API lookup. See server_api.h. */
#include "core/server_api.h"

#include <string.h>

#define EMQ_API_DEFINE(result, name, parameters) result(*RedisModule_##name) parameters;
EMQ_API_REQUIRED(EMQ_API_DEFINE)
EMQ_API_OPTIONAL(EMQ_API_DEFINE)
int (*ValkeyModule_ACLCheckKeyPrefixPermissions)(RedisModuleUser *user, const char *prefix, size_t len,
                                                 unsigned int flags);
int (*ValkeyModule_GetModuleOptionsAll)(void);
#undef EMQ_API_DEFINE

const char *emq_api_load(RedisModuleCtx *ctx) {
    int (*get_api)(const char *name, void *target);
    /* The module ABI stores the address of GetApi in the first word of the context. */
    memcpy(&get_api, ctx, sizeof get_api);
#define EMQ_API_FETCH(result, name, parameters)                                                                        \
    if (get_api("RedisModule_" #name, (void *)&RedisModule_##name) != REDISMODULE_OK) return #name;
    EMQ_API_REQUIRED(EMQ_API_FETCH)
#undef EMQ_API_FETCH
#define EMQ_API_TRY(result, name, parameters)                                                                          \
    if (get_api("RedisModule_" #name, (void *)&RedisModule_##name) != REDISMODULE_OK) RedisModule_##name = NULL;
    EMQ_API_OPTIONAL(EMQ_API_TRY)
#undef EMQ_API_TRY
    if (get_api("ValkeyModule_ACLCheckKeyPrefixPermissions", (void *)&ValkeyModule_ACLCheckKeyPrefixPermissions) !=
        REDISMODULE_OK) {
        ValkeyModule_ACLCheckKeyPrefixPermissions = NULL;
    }
    if (get_api("ValkeyModule_GetModuleOptionsAll", (void *)&ValkeyModule_GetModuleOptionsAll) != REDISMODULE_OK) {
        ValkeyModule_GetModuleOptionsAll = NULL;
    }
    return NULL;
}
