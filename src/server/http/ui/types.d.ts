// The types that the modules' JSDoc shares. Only the type check reads this file.

/** What an element can contain. Falsy parts are left out. */
type Content = Node | string | false | null | undefined | Content[];
type Attributes = Record<string, string | number | boolean | null | undefined | EventListener>;
type Tone = 'good' | 'warn' | 'bad' | 'strong' | 'plain' | 'self';
type Columns<Item> = Record<string, (item: Item) => Content>;

/** The part of the URL after the view's name. */
type Address = { path: string; query: URLSearchParams };
/** Takes an open view to another address. */
type Follow = (address: Address) => void;
/** Receives a watch's events. A `reset` has no key. */
type OnChange = (kind: string, key?: string) => void;
type RequestOptions = Omit<RequestInit, 'headers'> & {
    headers?: Record<string, string>;
    /** How long to wait for the response to begin. */
    silenceMs?: number;
};

/** A request that changes something. */
interface Change {
    method: 'PUT' | 'POST' | 'DELETE';
    target: string;
    /** The version that the user saw, or `null` for none. Absent if `target` or `body` names it. */
    expected?: string | null;
    type?: string;
    body?: Bytes;
    /** `false` for the one route that refuses a uuid, which deletes a prefix. */
    takesUuid?: boolean;
}

type Bytes = Uint8Array<ArrayBuffer>;
type Form = 'json' | 'text' | 'image' | 'hex';
interface Value {
    /** May be only the beginning, or `null` if the node left the content out. */
    bytes: Bytes | null;
    size: number;
    type: string;
    expiresAt?: string | null;
}

interface Versioned extends Value {
    uuid: string;
}

interface Stored extends Versioned {
    timestamp: number;
    origin: string;
}

/** A key, or a folder if `id` ends with `/`. */
interface Child {
    id: string;
    label: string;
    uuid?: string;
    isUnsent?: boolean;
}

/** What the token may see of the sites, and of the rollout of each prefix. */
interface Fleet {
    sites: Api.Site[];
    rollouts: Map<string, Api.Rollout>;
}

interface Finding {
    tone: Tone;
    title: Content;
    text: Content;
    command?: Content;
    link?: Content;
}

/** The fields of the responses in src/clients/rust/api that the page uses. */
declare namespace Api {
    /** The JSON that each route returns for a GET. */
    interface Routes {
        cluster: Cluster;
        diff: { at: string; items: DiffItem[]; next?: string };
        health: { unready?: Unready };
        history: { revisions: Revision[] };
        ls: {
            children: { name: string; kind: 'key' | 'dir'; uuid?: string; unsent?: boolean }[];
            next?: string;
        };
        quorum: Quorum;
        rollouts: { prefixes: string[] };
        'rollout/': Rollout;
        scan: ScanPage;
        sites: { sites: Site[] };
        superseded: LostPage;
    }

    /** The JSON for a path such as `/ls/app`. */
    type Body<Path> = Path extends `/sites/${string}`
        ? Site
        : { [R in keyof Routes]: Path extends `/${R}${string}` ? Routes[R] : never }[keyof Routes];

    type Write = { uuid: string; timestamp: number; origin: string; parent: string | null } & (
        { deleted: true } | Put
    );
    interface Put {
        deleted?: false;
        size: number;
        content_type: string;
        expires_at: string | null;
        /** JSON text, as `parseExactly` leaves it. */
        data?: string;
        text?: string;
        data_base64?: string;
    }
    type Envelope = Write & { key: string };
    type Revision = Write & { outcome: string; unsent?: boolean };
    type DiffItem = { key: string; then: Envelope | null; now: Envelope | null; unknown?: boolean };
    type ScanPage = { items: Envelope[]; next?: string };
    type LostPage = { items: LostWrite[]; next: string; truncated: boolean };
    type Unready = { code: string; detail: string };
    type ExpiringToken = { sub: string; jti: string; expires_at: string };
    type Scope = { read: string[]; write: string[] };

    interface Certificate {
        door: 'peer' | 'http';
        expires_at: string;
        /** Only for the peer certificate. */
        authority_expires_at?: string;
        error?: string;
    }

    interface LostWrite {
        key: string;
        lost: Envelope;
        winner: Envelope | null;
        causal: 'concurrent' | 'unknown' | 'let_go';
        at: string;
        txn?: string;
        /** `null` if each side created the key, and absent if it is unknown. */
        base?: Envelope | null;
        site?: string;
        member?: string;
        lost_by?: string;
        won_by?: string;
        unverified?: boolean;
    }

    interface Cluster {
        node: OwnNode;
        members: Member[];
        fingerprint: string;
        keys: number;
        converged: boolean | null;
        unreplicated: number | null;
        site?: OwnSite;
    }

    interface Member {
        id: string;
        name: string;
        state: 'alive' | 'suspect' | 'down' | 'stopped';
        since: string;
        http: string;
        software: string;
        fingerprint: string | null;
        unseen: number | null;
        last_sync_at: string | null;
        clock_skew_ms: number | null;
        connected: boolean;
        error?: string;
    }

    interface OwnNode extends Member {
        fingerprint_at: string;
        syncing: boolean;
        waits_for?: string;
        clock_error?: string;
        high_ahead_ms?: number;
        damage?: string;
        divergence?: string;
        backup_overdue?: string;
        seeds: { seed: string; error?: string }[];
        gossip_key?: string;
        certificates: Certificate[];
        /** Only if the node requires tokens, and the caller has the admin or metrics scope. */
        tokens?: { keys: string[]; expiring: ExpiringToken[] };
        /** Only for a request that has the anonymous permissions instead of a token. */
        anonymous?: { scope: string; accepts_tokens: boolean };
        mode: 'normal' | 'read_only';
        storage: { used_bytes: number | null; free_bytes: number | null; writable: boolean };
    }

    interface Quorum {
        epoch: number;
        votes_lost?: boolean;
        voters: { name: string; state: 'voting' | 'fetching' | 'unfit' | 'absent' }[];
    }

    interface OwnSite extends Scope {
        connected: boolean;
        hub?: string;
        address?: string;
        last_contact_at?: string;
        last_sync_at?: string;
        error?: string;
    }

    interface Rollout {
        manifest: { label: string; author: string; applied_at: string } | null;
        drift: { name: string; kind: string }[];
        sites: SiteProgress[];
    }

    type Health = 'failing' | 'warning' | 'unknown' | 'good';

    interface SiteProgress {
        name: string;
        state: string;
        health: Health;
        reason?: string;
        last_contact_at?: string;
    }

    interface SiteSettings extends Scope {
        hubs: string[];
        quota_bytes: number;
    }

    interface Site extends SiteSettings {
        id: string;
        name: string;
        version: string;
        public_key: string;
        default_hubs: boolean;
        /** The page sets `unknown` if this member cannot tell. */
        state: 'connected' | 'away' | 'never' | 'unknown';
        unsent: number | null;
        complete_until: string | null;
        used_bytes: number;
        dead_bytes: number;
        history_bytes: number;
        up_to_date: boolean;
        lost_writes: number;
        hub?: string;
        last_contact_at?: string;
        software?: string;
        health: Health;
        problems: string[];
        failed_statuses: string[];
    }
}
