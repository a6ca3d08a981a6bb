// The example front-end needs generated stubs. Its own build checks the files that import it.
declare module '*/front_end';
