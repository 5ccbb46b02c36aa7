const PATHS = {
  overview: "M2 9h3l2-5 3 9 2-4h3",
  streams: "M2 4.5h12M2 8h12M2 11.5h8",
  messages: "M2 3.5h12v9H2zM2 4l6 5 6-5",
  consumers: "M8 2v7M5 6l3 3 3-3M2.5 10v3.5h11V10",
  buckets: "M2.5 4c0-2.3 11-2.3 11 0s-11 2.3-11 0l1.5 8.5c0 2 8 2 8 0L13.5 4",
  events: "M9 1.5L3 9h4.5L7 14.5 13 7H8.5z",
  kafka: "M2 3h12v4H2zM6 3v4M10 3v4M2 9.5h8v4H2zM6 9.5v4",
  sites: "M8 2a6 6 0 100 12A6 6 0 008 2M2 8h12M8 2c-3 3-3 9 0 12 3-3 3-9 0-12",
  clients: "M5.5 2v3M10.5 2v3M3.5 5h9v2.5a4.5 4 0 01-9 0zM8 11.5V14",
  watch: "M1.5 8C4 3 12 3 14.5 8 12 13 4 13 1.5 8M8 6a2 2 0 100 4 2 2 0 000-4",
  storage: "M2 3h12v3H2zM3 6v7h10V6M6.5 8.5h3",
  leaves: "M3 13C2 6 6 3 13.5 2.5 13.5 10 10 13 4.5 11.5M2.5 13.5L9 7",
  clusters: "M6 2h4v3.5H6zM1.5 10.5h4V14h-4zM10.5 10.5h4V14h-4zM7 5.5l-3.5 5M9 5.5l3.5 5M5.5 12.25h5",
  accounts: "M8 2.5a2.7 2.7 0 100 5.4 2.7 2.7 0 000-5.4M2.5 14c0-5 11-5 11 0",
  theme: "M13.5 9.5A6 6 0 016.5 2.5a6 6 0 107 7",
  close: "M4 4l8 8M12 4l-8 8",
  check: "M3 8.5l3.5 3.5L13 4.5",
  alert: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.1",
  keyboard: "M1.5 4h13v8h-13zM4.5 6.8v.1M8 6.8v.1M11.5 6.8v.1M5 9.6h6",
};

export type IconName = keyof typeof PATHS;

/** A decoration: the control that contains it needs a label of its own. */
export function Icon({ name }: { name: IconName }) {
  return (
    <svg class="icon" viewBox="0 0 16 16" aria-hidden="true">
      <path d={PATHS[name]} />
    </svg>
  );
}
