// @ts-check
/** A worker that ticks. A hidden tab's own timers may run only once a minute, and by then the API has given up. */
setInterval(() => postMessage(null), 5_000);
