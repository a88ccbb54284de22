// A health check: requests a URL, and passes if the status is 200.

#include "lictor.h"

const lictor_description description = {
    .name = LICTOR_TEXT("{{name}}"),
    .version = LICTOR_TEXT("0.1.0"),
    .summary = LICTOR_TEXT("Requests a URL, and passes if the status is 200."),
    .config_schema = LICTOR_TEXT("{\"type\": \"object\", \"required\": [\"url\"], \"additionalProperties\": false,"
                                 " \"properties\": {\"url\": {\"type\": \"string\"}}}"),
    .wants.urls = {(lictor_string[]){LICTOR_TEXT("the URL to check")}, 1},
};

lictor_outcome run(const char *config) {
    const char *url = lictor_json_string(config, "url");
    if (url == NULL) return (lictor_outcome){LICTOR_CRITICAL, LICTOR_TEXT("url contains an unsupported character")};

    lictor_http_result result = lictor_http("GET", url, (lictor_pairs){0}, (lictor_string){0}, 5000);
    if (result.failed) return (lictor_outcome){LICTOR_CRITICAL, result.error};

    lictor_outcome outcome = {
        .status = result.response.status == 200 ? LICTOR_PASSING : LICTOR_CRITICAL,
        .output = lictor_format("%s answered with status %d", url, result.response.status),
    };
    lictor_gauge(&outcome, "response_bytes", result.response.body.length);
    return outcome;
}
