/* A view of a byte string. */
#ifndef EMQ_UTIL_SPAN_H
#define EMQ_UTIL_SPAN_H

#include <stddef.h>
#include <string.h>

/* A borrowed byte string. It may contain any bytes and is not NUL-terminated. */
struct emq_span {
    const char *ptr;
    size_t len;
};

#define EMQ_EMPTY_SPAN ((struct emq_span){"", 0})

static inline struct emq_span emq_literal(const char *text) { return (struct emq_span){text, strlen(text)}; }

#endif
