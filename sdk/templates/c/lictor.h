// The lictor plugin interface for C. The layout of each struct is the component model's layout of the type in wit/,
// so do not add or reorder fields. Each run has a new instance of the plugin, so memory need not be freed.

#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

// UTF-8 text or bytes, without a final NUL. Print it with "%.*s". The agent rejects text that is not UTF-8.
typedef struct { const char *data; size_t length; } lictor_string;
typedef struct { const lictor_string *items; size_t count; } lictor_strings;
typedef struct { lictor_string name, value; } lictor_pair;
typedef struct { const lictor_pair *items; size_t count; } lictor_pairs;

// Converts a string literal.
#define LICTOR_TEXT(literal) {literal, sizeof literal - 1}

typedef struct {
    lictor_string name, version, summary, config_schema;
    struct { lictor_strings network, urls, directories, environment; } wants;
} lictor_description;

enum { LICTOR_GAUGE, LICTOR_COUNTER };
typedef struct { lictor_string name; uint8_t kind; double value; lictor_pairs labels; } lictor_metric;

enum { LICTOR_PASSING, LICTOR_WARNING, LICTOR_CRITICAL };
typedef struct {
    uint8_t status;
    lictor_string output;
    struct { lictor_metric *items; size_t count; } metrics;
} lictor_outcome;

typedef struct {
    bool failed;
    union {
        struct { uint16_t status; lictor_pairs headers; lictor_string body; } response;
        lictor_string error;
    };
} lictor_http_result;

// The plugin defines these two. `config` is the check's config as a JSON object.
extern const lictor_description description;
lictor_outcome run(const char *config);

// Formats text as printf does.
__attribute__((format(printf, 1, 2))) lictor_string lictor_format(const char *format, ...);

// Adds a gauge to an outcome. The name may contain only a-z, 0-9 and _.
void lictor_gauge(lictor_outcome *outcome, const char *name, double value);

// Sends an HTTP request, and waits for the whole response.
lictor_http_result lictor_http(const char *method, const char *url, lictor_pairs headers, lictor_string body,
                               uint32_t timeout_ms);

// Returns the string field `name` of a JSON object. Returns NULL if the field is missing, is not a string, or has an
// escape sequence other than \", \\ and \/. Use a JSON library for anything more.
char *lictor_json_string(const char *object, const char *name);
