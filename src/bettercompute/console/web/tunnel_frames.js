// @ts-check
/** Encode and decode the protobuf message `TunnelFrame`. The tests compare this with the generated code. */

/** @typedef {{exit_code: number, reason: string, message: string}} Closed */
/** @typedef {{opened?: true, data?: Uint8Array, input_end?: true, closed?: Closed}} Frame */

/** An empty frame: the client is there. */
export const ALIVE = new Uint8Array();
export const DATA_BYTES_MAX = 65_536;

const OPENED = 1, DATA = 2, RESIZE = 3, CLOSED = 4, INPUT_END = 5;
const VARINT = 0, BYTES = 2;

/** @param {Uint8Array} data */
export const encodeData = (data) => Uint8Array.from(bytesField(DATA, bytesField(2, data)));

/** @param {{rows: number, columns: number}} size */
export const encodeResize = ({ rows, columns }) =>
  Uint8Array.from(bytesField(RESIZE, [...numberField(1, rows), ...numberField(2, columns)]));

/** Throws a RangeError for bytes that are no frame. @param {Uint8Array} message @returns {Frame} */
export function decodeFrame(message) {
  const frame = fields(message).bytes;
  if (frame[OPENED]) return { opened: true };
  if (frame[DATA]) return { data: fields(frame[DATA]).bytes[2] ?? new Uint8Array() };
  if (frame[INPUT_END]) return { input_end: true };
  if (!frame[CLOSED]) return {};
  const { numbers, bytes } = fields(frame[CLOSED]), text = new TextDecoder();
  return { closed: { exit_code: numbers[1] ?? 0, reason: text.decode(bytes[2]), message: text.decode(bytes[3]) } };
}

/** @param {number} value @returns {number[]} */
const varint = (value) => value < 0x80 ? [value] : [value & 0x7f | 0x80, ...varint(value >>> 7)];
/** @param {number} field @param {number} value */
const numberField = (field, value) => [field << 3 | VARINT, ...varint(value)];
/** @param {number} field @param {Uint8Array | number[]} value */
const bytesField = (field, value) => [field << 3 | BYTES, ...varint(value.length), ...value];

/** Return the fields of a message by their numbers. Integers are read as int32. @param {Uint8Array} message */
function fields(message) {
  /** @type {Record<number, number | undefined>} */ const numbers = {};
  /** @type {Record<number, Uint8Array | undefined>} */ const bytes = {};
  let at = 0;
  const readVarint = () => {
    for (let value = 0, shift = 0; at < message.length; shift += 7) {
      if (shift < 32) value |= (message[at] & 0x7f) << shift;
      if (message[at++] < 0x80) return value;
    }
    throw new RangeError("a number is cut off");
  };
  while (at < message.length) {
    const key = readVarint(), value = readVarint(), field = key >>> 3, type = key & 7;
    if (type === VARINT) numbers[field] = value;
    else if (type === BYTES && value >= 0 && at + value <= message.length) {
      bytes[field] = message.subarray(at, at + value);
      at += value;
    } else throw new RangeError(`field ${field} is cut off or of an unknown type`);
  }
  return { numbers, bytes };
}
