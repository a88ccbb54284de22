// Connects the functions of lictor.h to the component's imports and exports.

#define _GNU_SOURCE // for vasprintf
#include "lictor.h"

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void *reallocate(void *old, size_t size) {
    void *memory = realloc(old, size > 0 ? size : 1);
    if (memory == NULL) abort();
    return memory;
}

static char *copy(const char *data, size_t length) {
    char *text = reallocate(NULL, length + 1);
    text[length] = '\0';
    return memcpy(text, data, length);
}

// The agent calls this function to pass strings and lists to the plugin.
__attribute__((export_name("cabi_realloc")))
void *cabi_realloc(void *old, size_t old_size, size_t alignment, size_t size) {
    return reallocate(old, size);
}

__attribute__((export_name("lictor:plugin/about@1.3.0#describe")))
const lictor_description *export_describe(void) {
    return &description;
}

__attribute__((export_name("lictor:plugin/check@1.3.0#run")))
const lictor_outcome *export_run(const char *config, size_t length) {
    static lictor_outcome outcome;
    // Without a buffer, printed text also reaches the agent if the plugin crashes.
    setvbuf(stdout, NULL, _IONBF, 0);
    outcome = run(copy(config, length));
    return &outcome;
}

__attribute__((import_module("lictor:plugin/http@1.3.0"), import_name("send")))
void import_send(const char *method, size_t method_length, const char *url, size_t url_length,
                 const lictor_pair *headers, size_t header_count, const char *body, size_t body_length,
                 uint32_t timeout_ms, lictor_http_result *result);

lictor_http_result lictor_http(const char *method, const char *url, lictor_pairs headers, lictor_string body,
                               uint32_t timeout_ms) {
    lictor_http_result result;
    import_send(method, strlen(method), url, strlen(url), headers.items, headers.count, body.data, body.length,
                timeout_ms, &result);
    return result;
}

lictor_string lictor_format(const char *format, ...) {
    va_list arguments;
    va_start(arguments, format);
    char *text;
    int length = vasprintf(&text, format, arguments);
    va_end(arguments);
    if (length < 0) abort();
    return (lictor_string){text, length};
}

void lictor_gauge(lictor_outcome *outcome, const char *name, double value) {
    size_t index = outcome->metrics.count++;
    outcome->metrics.items = reallocate(outcome->metrics.items, (index + 1) * sizeof(lictor_metric));
    outcome->metrics.items[index] = (lictor_metric){lictor_format("%s", name), LICTOR_GAUGE, value, {0}};
}

// Returns the end of the JSON string whose content starts at `text`.
static const char *string_end(const char *text) {
    while (*text != '\0' && *text != '"') text += text[0] == '\\' && text[1] != '\0' ? 2 : 1;
    return text;
}

static const char *skip_space(const char *text) {
    return text + strspn(text, " \t\r\n");
}

static char *unescape(const char *start) {
    char *text = copy(start, string_end(start) - start), *to = text;
    for (const char *from = text; *from != '\0'; from++) {
        if (*from == '\\' && (*++from == '\0' || strchr("\"\\/", *from) == NULL)) return NULL;
        *to++ = *from;
    }
    *to = '\0';
    return text;
}

char *lictor_json_string(const char *object, const char *name) {
    int depth = 0;
    for (const char *at = object; *at != '\0'; at++) {
        depth += (*at == '{' || *at == '[') - (*at == '}' || *at == ']');
        if (*at != '"') continue;
        const char *key = at + 1;
        at = string_end(key);
        if (*at == '\0') break;
        const char *colon = skip_space(at + 1);
        if (depth == 1 && *colon == ':' && (size_t)(at - key) == strlen(name) && memcmp(key, name, at - key) == 0) {
            const char *value = skip_space(colon + 1);
            return *value == '"' ? unescape(value + 1) : NULL;
        }
    }
    return NULL;
}
