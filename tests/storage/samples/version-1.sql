-- pg_dump --inserts --no-owner of schema version 1
CREATE TABLE public.swimring_states (
    cluster text NOT NULL COLLATE pg_catalog."C",
    service text NOT NULL COLLATE pg_catalog."C",
    key bytea NOT NULL,
    fence bigint NOT NULL,
    owner text NOT NULL COLLATE pg_catalog."C",
    sequence bigint NOT NULL,
    present boolean NOT NULL,
    used timestamp with time zone NOT NULL,
    due timestamp with time zone,
    content bytea NOT NULL
)
WITH (fillfactor='70');
CREATE TABLE public.swimring_storage (
    id text NOT NULL,
    version integer NOT NULL
);
INSERT INTO public.swimring_states VALUES ('sample', 'links', '\x64656c65746564', 1750000000000, 'n1', 4, false, '2026-12-25 20:21:17.360753+00', NULL, '\x616e7377657273');
INSERT INTO public.swimring_states VALUES ('sample', 'links', '\x706c61696e', 1750000000000, 'n1', 1, true, '2026-12-25 20:21:17.360753+00', NULL, '\x000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f202122232425262728292a2b2c2d2e2f303132333435363738393a3b3c3d3e3f404142434445464748494a4b4c4d4e4f505152535455565758595a5b5c5d5e5f606162636465666768696a6b6c6d6e6f707172737475767778797a7b7c7d7e7f808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9fa0a1a2a3a4a5a6a7a8a9aaabacadaeafb0b1b2b3b4b5b6b7b8b9babbbcbdbebfc0c1c2c3c4c5c6c7c8c9cacbcccdcecfd0d1d2d3d4d5d6d7d8d9dadbdcdddedfe0e1e2e3e4e5e6e7e8e9eaebecedeeeff0f1f2f3f4f5f6f7f8f9fafbfcfdfeff');
INSERT INTO public.swimring_states VALUES ('sample', 'links', '\xff72656d696e646564', 1750000000000, 'n1', 9, true, '2026-12-25 20:21:17.360753+00', '1995-04-18 18:34:37.360753+00', '\x72656d696e646572');
INSERT INTO public.swimring_storage VALUES ('240b738ab0677d4b', 1);
ALTER TABLE ONLY public.swimring_states
    ADD CONSTRAINT swimring_states_pkey PRIMARY KEY (cluster, service, key);
ALTER TABLE ONLY public.swimring_storage
    ADD CONSTRAINT swimring_storage_pkey PRIMARY KEY (id);
CREATE INDEX swimring_states_due ON public.swimring_states USING btree (cluster, service, key, due) WHERE (due IS NOT NULL);
