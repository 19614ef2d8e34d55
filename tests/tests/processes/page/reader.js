// Reads the page for the tests in tests/tests/processes/page/mod.rs.

window.read = (() => {
  const all = (selector, within = document) => [...within.querySelectorAll(selector)];
  const texts = (selector, within) => all(selector, within).map((element) => element.textContent);
  const text = (selector, within) => texts(selector, within).join("\n");
  const number = (words) => Number(words.replaceAll(",", "").match(/\d+/));
  const fact = (within, name) => all("dt", within).find((term) => term.textContent === name).nextSibling.textContent;
  const strip = document.querySelector("#strip");
  const press = (key) => strip.dispatchEvent(new KeyboardEvent("keydown", { key }));

  /** Returns the id, the leader and the stores of each region: the id as it is announced, the others as painted. */
  function regions() {
    const count = Number(strip.ariaValueMax);
    const ids = Array.from({ length: count }, (_, index) => {
      press(index === 0 ? "Home" : "ArrowRight");
      return number(strip.ariaValueText.split(",")[0]);
    });
    press("Escape");
    const { data, width } = strip.getContext("2d").getImageData(0, 0, strip.width, strip.height);
    const legend = all("#legend li:not(:has(.mark))")
      .map((item) => [number(item.textContent), getComputedStyle(item.firstChild).backgroundColor]);
    return ids.map((id, index) => {
      // The lengths are those of scheduler/page/strip/paint.js.
      const x = Math.floor(62 + (index + 0.5) * (width - 64) / count);
      const pixel = (y) => data.slice(4 * (y * width + x), 4 * (y * width + x + 1));
      const leader = legend.find(([, colour]) => colour === `rgb(${pixel(16).slice(0, 3).join(", ")})`);
      const holders = legend.filter((_, lane) => pixel(77 + 17 * lane)[3] > 0);
      return [id, leader?.[0] ?? 0, holders.map(([store]) => store)];
    });
  }

  /** Repaints the strip, and returns how many regions get their number. */
  function numbered() {
    const context = strip.getContext("2d");
    const numbers = new Set();
    context.fillText = (words) => /^\d+$/.test(words) && numbers.add(words);
    press("0");
    delete context.fillText;
    press("0");
    return numbers.size;
  }

  return {
    numbered,
    choose(name, value) {
      const select = document.querySelector(`select[name=${name}]`);
      select.value = value;
      select.dispatchEvent(new Event("change", { bubbles: true }));
    },
    text,
    texts,
    regions,
    isHealthy: () => !document.querySelector("#verdict.fault"),
    findings: () => texts(".finding h2"),
    stores: () => all(".store").map((card) => [
      number(text("h3", card)),
      texts("p", card)[0].split(" ")[0],
      !card.querySelector(".pill.fault"),
      number(fact(card, "Replicas")),
      number(fact(card, "Leaders")),
    ]),
    operators: () => all("#operators .running").map((row) =>
      [text("b", row), number(text(".link", row)), text("p", row).match(/Because (.*?)\./)[1]]),
    balancers: () => all("#balancers .rows > li").map((row) =>
      [`${text("h3", row)}-scheduler`, text(".pill", row).startsWith("paused") ? "paused" : "running"]),
    members: () => all("#members li").map((row) =>
      [text("h3", row), texts(".pill", row).at(-1).toLowerCase(), !row.querySelector(".fault")]),
    collection() {
      const section = document.querySelector("#collection");
      return [fact(section, "Phase").toLowerCase(), fact(section, "Last round") !== "none yet", texts("p b", section)];
    },
  };
})();
