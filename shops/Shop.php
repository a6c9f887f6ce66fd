<?php

declare(strict_types=1);

namespace BetterCompute;

use Closure;
use Generator;
use RuntimeException;
use SensitiveParameter;

/**
 * Everything that a shop does with the API. See docs/customers/shop.md.
 *
 * It stores nothing. An order's instance is found by its `reference`, which no customer can set, so every action can be
 * repeated after any failure. `$client` is the shop's id of a customer, and `$order` its name for a service.
 * A failure is a RuntimeException whose code is the HTTP status, and whose message holds no secret.
 */
final class Shop
{
    // Together these stay below the two minutes that Paymenter gives a job.
    private const TRIES = 3;
    private const TIMEOUT_S = 20;
    private const CONNECT_TIMEOUT_S = 5;
    private const PAUSE_US = 100_000;
    private const PAGE_ROWS = 500;
    // The last two hold a sign-in link, and a pasted SSH key may be a private one.
    private const SECRET_FIELDS = ['password', 'ssh_keys', 'url', 'path'];
    private const HOSTNAME = '/^(?=.{1,253}$)(?<label>[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)(\.(?&label))*$/iD';

    private string $url;
    private string $token;
    private ?string $customerPrefix = null;

    /** `$log` gets each request's line, its body and the answer, all without secrets. */
    public function __construct(string $url, #[SensitiveParameter] string $token, private ?Closure $log = null)
    {
        $this->url = rtrim(trim($url), '/');
        $this->token = trim($token);
        if (!preg_match('#^(https://[^/]|http://(127\.0\.0\.1|localhost|\[::1\])(:\d+)?(/|$))#i', $this->url)) {
            throw new RuntimeException('the address of the API must begin with https://, which protects the token');
        }
        if (!preg_match('/^[!-~]+$/D', $this->token)) {
            throw new RuntimeException('the token is missing or has spaces: paste it as it was printed');
        }
    }

    /** Returns how the names of this shop's customers begin. It is also the test of the connection. */
    public function customerPrefix(): string
    {
        return $this->customerPrefix ??= $this->request('GET', 'me')['customer_prefix']
            ?? throw new RuntimeException("this is no shop's token: create one with the role shop");
    }

    /** @return array<string, string> the plans on sale, as the options of a select field */
    public function plans(): array
    {
        return array_column([...$this->rows('plans')], 'name', 'name');
    }

    /** @return array<string, string> the titles of the public images, by name */
    public function images(): array
    {
        $titles = [];
        foreach ($this->rows('images') as $image) {
            $titles[$image['name']] = $image['title'] ?: $image['name'];
        }
        return $titles;
    }

    /** Returns the order's instance, or null. */
    public function find(string $client, string $order): ?array
    {
        $instance = $this->instanceOf($order);
        $owner = $this->owner($client);
        // The service was moved to another client in the shop. "None" would let it be created twice, or run on unpaid.
        if ($instance !== null && $instance['owner'] !== $owner) {
            throw new RuntimeException(
                "the VM of $order belongs to another customer: transfer it to $owner with the reference $order"
            );
        }
        return $instance;
    }

    /** Returns the order's instance, which is created unless it exists. With an SSH key, SSH takes no password. */
    public function create(
        string $client,
        string $order,
        string $plan,
        string $image,
        #[SensitiveParameter] string $password,
        string $hostname = '',
        #[SensitiveParameter] string $sshKey = '',
        string $site = '',
        bool $backups = false,
    ): array {
        $owner = $this->owner($client);
        if ($existing = $this->find($client, $order)) {
            // A restored database finds the VM on its host again, but not the customer's account.
            $this->addCustomer($owner);
            return $existing;
        }
        $isWindows = (array_column([...$this->rows('images')], 'os', 'name')[$image] ?? '') === 'windows';
        $sshKey = $isWindows ? '' : trim($sshKey);
        $fields = array_filter([
            // An owner's names are unique, so only one of two simultaneous creates succeeds.
            'name' => $order,
            'reference' => $order,
            'owner' => $owner,
            'plan' => $plan,
            'image' => $image,
            'site' => $site,
            'backups' => $backups,
            'password' => $password,
            'ssh_keys' => $sshKey === '' ? [] : [$sshKey],
            'ssh_password' => $sshKey === '' && !$isWindows,
            // Shops accept more than a guest does, and a paid order should not fail for that.
            'hostname' => preg_match(self::HOSTNAME, $hostname) ? $hostname : '',
        ]);
        if (!isset($fields['password']) && !isset($fields['ssh_keys'])) {
            throw new RuntimeException('nobody could log in to this VM: give the service a password');
        }
        $this->addCustomer($owner);
        try {
            return $this->request('POST', 'instances', $fields);
        } catch (RuntimeException $failure) {
            return ($failure->getCode() === 409 ? $this->find($client, $order) : null) ?? throw $failure;
        }
    }

    public function suspend(string $client, string $order): void
    {
        $this->request('PATCH', self::pathOf($this->get($client, $order)), ['suspended' => true]);
    }

    public function unsuspend(string $client, string $order): void
    {
        $instance = $this->get($client, $order);
        // A repeated call must not start a VM that its customer has stopped since.
        if ($instance['suspended']) {
            $this->request('PATCH', self::pathOf($instance), ['suspended' => false, 'start' => true]);
        }
    }

    /** `$backups` is null if the product has no such option. */
    public function changePlan(string $client, string $order, string $plan, ?bool $backups = null): void
    {
        $instance = $this->get($client, $order);
        // Only what differs, because the same plan again would bring its newest version and price.
        $wanted = ['plan' => $plan, 'backups' => $backups ?? $instance['backups']];
        if ($changes = array_diff_assoc($wanted, array_intersect_key($instance, $wanted))) {
            $this->request('PATCH', self::pathOf($instance), $changes + ['restart' => true]);
        }
    }

    public function changePassword(string $client, string $order, #[SensitiveParameter] string $password): void
    {
        $this->request('POST', self::pathOf($this->get($client, $order)) . '/password', ['password' => $password]);
    }

    /** Deletes the order's instance, unless it is gone. */
    public function terminate(string $client, string $order): void
    {
        if ($instance = $this->find($client, $order)) {
            $this->request('DELETE', self::pathOf($instance));
        } else {
            // This fails for a token with the wrong prefix, which sees no VM although one is running.
            $this->request('GET', 'customers/' . rawurlencode($this->owner($client)));
        }
    }

    /** Returns a link that signs the customer in once. Without `$portalUrl`, it has the API's address. */
    public function signInLink(string $client, string $person = '', string $portalUrl = ''): string
    {
        // The API takes 100 characters, and a long or broken name must not keep a customer out.
        $body = ['person' => preg_match('/^.{0,100}/us', $person, $beginning) ? $beginning[0] : ''];
        $link = $this->request('POST', 'customers/' . rawurlencode($this->owner($client)) . '/links', $body);
        // Not `url`, which has the scheme and host that the API sees behind its proxy.
        return (rtrim(trim($portalUrl), '/') ?: $this->url) . $link['path'];
    }

    /** Returns an order's sums in this month (UTC) up to now, with their `currency` and the `traffic_pool`. */
    public function usageSoFar(string $client, string $order): array
    {
        $costs = $this->request('GET', 'ledger/costs?' . self::query(['owner' => $this->owner($client)]));
        $sums = self::sumByOrder($costs['items'])[$order] ?? self::noUsage();
        return $sums + ['currency' => $costs['currency'], 'traffic_pool' => $costs['traffic_pool']];
    }

    /** Returns the usage by order that was booked from a day until before another. `$order` saves reading all. */
    public function bookedUsage(string $fromDay, string $untilDay, ?string $order = null): array
    {
        $owner = $order === null ? null : $this->instanceOf($order)['owner'] ?? null;
        return self::sumByOrder($this->rows('ledger', ['from' => $fromDay, 'until' => $untilDay, 'owner' => $owner]));
    }

    /** The sums of an order: its traffic beyond the allowance, its cost without the plan's price, and all its cost. */
    public static function noUsage(): array
    {
        return ['overage_gb' => 0.0, 'extras' => 0.0, 'cost' => 0.0];
    }

    private static function sumByOrder(iterable $lines): array
    {
        $sums = [];
        foreach ($lines as $line) {
            if ($line['reference'] === '') {
                continue;
            }
            $sum = $sums[$line['reference']] ?? self::noUsage();
            $sum['overage_gb'] += $line['kind'] === 'traffic' ? (float) $line['quantity'] : 0;
            $sum['extras'] += $line['kind'] === 'instance' ? 0 : (float) $line['amount'];
            $sum['cost'] += (float) $line['amount'];
            // The ledger counts in millionths.
            $sums[$line['reference']] = array_map(fn (float $value) => round($value, 6), $sum);
        }
        return $sums;
    }

    private function addCustomer(string $owner): void
    {
        // A conflict means that the customer exists, with the quotas that the provider has given it.
        $this->request('POST', 'customers', ['name' => $owner], tolerated: 409);
    }

    private function owner(string $client): string
    {
        return $this->customerPrefix() . $client;
    }

    private function get(string $client, string $order): array
    {
        return $this->find($client, $order) ?? throw new RuntimeException("$order has no VM: create it first");
    }

    private function instanceOf(string $order): ?array
    {
        // What a recovery has left over, such as NAME-old, is not the VM that was ordered.
        $found = array_values(array_filter(
            [...$this->rows('instances', ['reference' => $order])],
            fn (array $instance) => $instance['state'] !== 'deleting' && !$instance['left_over'],
        ));
        if (count($found) > 1) {
            throw new RuntimeException("several VMs have the reference $order: delete all but one");
        }
        return $found[0] ?? null;
    }

    private static function pathOf(array $instance): string
    {
        return "instances/{$instance['instance_id']}";
    }

    private static function query(array $parameters): string
    {
        // The default separator comes from php.ini, where some shops set `&amp;`.
        return http_build_query($parameters, '', '&');
    }

    private function rows(string $list, array $filters = []): Generator
    {
        $after = null;
        do {
            $query = self::query($filters + ['limit' => self::PAGE_ROWS, 'after' => $after]);
            $page = $this->request('GET', "$list?$query");
            foreach ($page['items'] as $row) {
                yield $row;
            }
        } while (($after = $page['next']) !== null);
    }

    /** Returns the answer. If that is lost, the request is sent again with its key, so the work is done once. */
    private function request(
        string $method,
        string $path,
        #[SensitiveParameter] ?array $body = null,
        int $tolerated = 0,
    ): array {
        // Not the order's name: a create after a termination would get the stored answer, with the deleted instance.
        $key = bin2hex(random_bytes(16));
        for ($try = 1; $try <= self::TRIES; $try++) {
            usleep(($try - 1) * self::PAUSE_US);
            [$status, $answer, $problem] = $this->send($method, $path, $body, $key);
            if ($this->log !== null) {
                $logged = array_map(self::withoutSecrets(...), [$body ?? [], $answer ?? ['detail' => $problem]]);
                ($this->log)("$method /v1/$path", ...$logged);
            }
            if ($answer !== null && ($status < 300 || $status === $tolerated)) {
                return $answer;
            }
            if ($status >= 300 && $status < 500) {
                throw new RuntimeException($problem, $status);
            }
        }
        $outcome = $method === 'GET' ? '' : '. The request may have been carried out, and it is safe to repeat it';
        throw new RuntimeException($problem . $outcome, $status);
    }

    /** @return array{int, ?array, string} the status or 0, the answer if it is JSON, and the text of a failure */
    private function send(string $method, string $path, #[SensitiveParameter] ?array $body, string $key): array
    {
        $headers = ["Authorization: Bearer $this->token", 'Content-Type: application/json', 'Expect:'];
        $curl = curl_init("$this->url/v1/$path");
        curl_setopt_array($curl, [
            CURLOPT_CUSTOMREQUEST => $method,
            CURLOPT_HTTPHEADER => $method === 'GET' ? $headers : [...$headers, "Idempotency-Key: $key"],
            CURLOPT_RETURNTRANSFER => true,
            CURLOPT_CONNECTTIMEOUT => self::CONNECT_TIMEOUT_S,
            CURLOPT_TIMEOUT => self::TIMEOUT_S,
        ]);
        if ($body !== null) {
            $json = json_encode((object) $body) ?: throw new RuntimeException('a value of the order is not UTF-8');
            curl_setopt($curl, CURLOPT_POSTFIELDS, $json);
        }
        $text = curl_exec($curl);
        if ($text === false) {
            return [0, null, 'the API did not answer: ' . curl_error($curl)];
        }
        $status = curl_getinfo($curl, CURLINFO_RESPONSE_CODE);
        $answer = json_decode($text, true);
        // A proxy's page is not quoted, because it may repeat the request.
        $foreign = "the answer (HTTP $status) is not the API's: check its address, and the proxy in front of it";
        return is_array($answer) ? [$status, $answer, $answer['detail'] ?? $foreign] : [$status, null, $foreign];
    }

    private static function withoutSecrets(#[SensitiveParameter] array $fields): array
    {
        $secrets = array_intersect_key($fields, array_flip(self::SECRET_FIELDS));
        return array_replace($fields, array_fill_keys(array_keys($secrets), '(hidden)'));
    }
}
