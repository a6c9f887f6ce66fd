/** Imported first, so that the modules write numbers and dates the same way on every machine. */
Object.defineProperty(navigator, "language", { value: "en-GB" });
