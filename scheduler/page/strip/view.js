// The stretch of regions that the strip shows. Positions count regions in the order of their keys.

export class View {
  total = 0;
  first = 0;
  /** The number of regions shown, or null for all of them, however many there will be. */
  #length = null;

  get length() {
    return this.#length ?? this.total;
  }

  /** Shows `length` regions from `first`, or the nearest stretch that exists. */
  show(first, length = this.#length) {
    this.#length = length === null || length >= this.total ? null : Math.max(1, length);
    this.first = Math.max(0, Math.min(Math.round(first), this.total - this.length));
  }

  /** Zooms in by `factor`, or out if it is below 1. The region at `position` keeps its place on the screen. */
  zoom(factor, position) {
    const length = Math.max(1, (factor > 1 ? Math.floor : Math.ceil)(this.length / factor));
    this.show(position + 0.5 - length * (position + 0.5 - this.first) / this.length, length);
  }

  contains(position) {
    return position >= this.first && position < this.first + this.length;
  }

  reveal(position) {
    if (!this.contains(position)) this.show(position - Math.floor(this.length / 2));
  }
}
