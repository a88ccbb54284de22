// @ts-check
/// <reference path="lictor.d.ts" />

// Each value is the default of a setting in `config`. A setting with null is required.
const { url, warning_above } = settings({ url: null, warning_above: -18 });

const freezer = http.get(url).json();
measure("celsius", freezer.celsius, { warning_above, critical_above: -10 });
if (freezer.door_open) warning("the door is open");
